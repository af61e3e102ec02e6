"""Code that exists only for compatibility with older versions. Skip this package on a first reading.

`roster` and `history` read the state files of older agents. `peers` works around what older aggregators lack.
"""
