"""`make demo-cluster`: creates a cluster with the code of the end-to-end tests, and types the platform guide in it."""
