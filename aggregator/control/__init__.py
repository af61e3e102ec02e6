"""The aggregator's control loop, shared by the embedded (single-process) mode and the Kubernetes operator.

The `reconciler` takes a `snapshot`, the `planner` turns it into `actions`, and the `executor` applies them. Planning is
a pure function of the snapshot and the time. Resource storage and job execution are injected as interfaces (`registry`,
`job_runner`), so this package depends on neither SQLite, child processes nor Kubernetes.

A *round* is one run of the loop until nothing is left to do. The *view* is the copy of all resources that the
reconciler writes to the store for the receiver. The glossary in docs/architecture.md has the other terms.
"""
