"""The status files that the aggregator writes into its store, for `datavector status` and the web UI."""
