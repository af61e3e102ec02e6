"""Makes `python -m demo` work in a checkout. The demo itself is `datavector.demo`."""
