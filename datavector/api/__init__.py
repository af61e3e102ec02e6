"""The functions of the public Python API that `datavector` exports and that no command needs. See docs/python-api.md."""
