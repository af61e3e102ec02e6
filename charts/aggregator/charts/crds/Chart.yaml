apiVersion: v2
name: crds
description: The objects of the chart datavector-crds, which Helm creates where they are absent, and never changes or deletes.
type: application
version: 0.0.0
