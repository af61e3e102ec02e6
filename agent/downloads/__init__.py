"""Downloads of base models and releases from the aggregator, and their deployment to Triton."""
