"""What the aggregator tells people: the status of policies, the overview page and Prometheus metrics."""
