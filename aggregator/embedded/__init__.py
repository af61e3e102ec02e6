"""The aggregator as one process, without a cluster: objects in SQLite, Jobs as child processes, policies in a file."""
