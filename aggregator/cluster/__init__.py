"""The Kubernetes operator: custom resources and merge Jobs. No other package talks to the Kubernetes API."""
