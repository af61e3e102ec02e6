"""The aggregator's control loop, shared by the embedded (single-process) mode and the Kubernetes operator.

The `reconciler` takes a `snapshot`, the `planner` turns it into `actions`, and the `executor` applies them. Planning is
a pure function of the snapshot and the time. Resource storage and job execution are injected as interfaces (`registry`,
`job_runner`), so this package depends on neither SQLite, child processes nor Kubernetes.

Terms used throughout the package:

- *vector*: a data vector, that is, a hospital's fine-tuned weights minus the weights that it started from.
- *version*: one merged model. Its *release* is the folder that clients download.
- *round*: one run of the loop until nothing is left to do. Rounds of federated training are called *generations*.
- *store*: the folder that the aggregator's processes share, including the *receiver*, which hospitals call.
- *parent model*: the weights that a version's vectors are added to, either the base model or an earlier version.
- *backbone*: the merged layers before the head, named by a digest. Versions with the same one differ only in the head.
- *evaluation*: a hospital evaluates a version locally, and uploads evaluation results and feature statistics.
- *guest*: a DP-only participant, which uploads noisy feature statistics but no vector.
- *view*: the copy of all resources that the reconciler writes to the store for the receiver.
"""
