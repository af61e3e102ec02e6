"""The command line. `main.command_line` adds the commands of `agent`, `aggregator` and `datavector_trials`."""
