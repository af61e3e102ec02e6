"""Time and memory of the agent, the aggregator and inference."""
