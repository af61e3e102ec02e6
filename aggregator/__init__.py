"""The aggregator: receives hospitals' data vectors, merges them, and releases the merged model."""
