"""The demos of a checkout: `python -m demo`, which is `datavector.demo`, and `python -m demo.cluster`."""
