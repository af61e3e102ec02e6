"""Talks to the aggregation site: the connection, the upload of the vector, and the ledger of everything that leaves."""
