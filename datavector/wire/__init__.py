"""The gRPC protocol between agents and the aggregator: generated stubs, and conversions to and from domain types."""
