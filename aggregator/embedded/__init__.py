"""The aggregator as one process, without a cluster: resources in SQLite, merge jobs as child processes."""
