"""`python -m demo`: the same as `datavector demo`."""

import sys

from datavector.commands.main import command_line, run

if __name__ == "__main__":
    run(lambda: command_line()(["demo", *sys.argv[1:]], prog_name="datavector"))
