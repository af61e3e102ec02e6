"""The commands `demo` and `simulate`. Each imports its dependencies when it runs, so that `--help` is fast."""
