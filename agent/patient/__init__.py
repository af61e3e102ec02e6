"""The commands on one patient: `answer` finds the facts, and `show` prints them."""
