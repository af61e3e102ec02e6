"""The functions of the public Python API (docs/python-api.md) that no command needs."""
