"""Communication with the aggregator: gRPC client, uploads, offline bundles, and the ledger of everything sent."""
