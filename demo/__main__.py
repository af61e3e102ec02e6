"""`python -m demo`: the same as `datavector demo`."""

import typer

from datavector.commands.demo import demo
from datavector.commands.main import run

if __name__ == "__main__":
    app = typer.Typer(pretty_exceptions_enable=False, add_completion=False)
    app.command()(demo)
    run(app)
