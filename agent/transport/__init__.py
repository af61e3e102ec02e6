"""Communication with the aggregator, by gRPC or through files for air-gapped hospitals, and the log of all uploads."""
