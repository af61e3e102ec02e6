"""The command line. `agent.commands` and `aggregator.commands` register their commands through entry points."""
