"""Draws images to try DataVector with. Nothing else depends on them: any labelled images serve as well."""
