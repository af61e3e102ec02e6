"""What the agent does only for older versions. A reader of today's path can skip this package.

`roster` and `history` read the state of older agents. `peers` fills in what older agents and aggregators do not say.
"""
