"""`python -m demo`: the same as `datavector demo`."""

import sys

from datavector.commands.main import command_line, exit_on_error

if __name__ == "__main__":
    with exit_on_error():
        command_line()(["demo", *sys.argv[1:]], prog_name="datavector")
