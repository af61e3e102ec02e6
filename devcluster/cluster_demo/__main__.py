"""Create a cluster and run DataVector in it (up), only create it (empty), or remove it (down).

The cluster is kind, or with CLUSTER=here a node on this machine.
"""

from __future__ import annotations

import argparse
import logging
import sys
import time

from datavector.commands.main import run
from datavector.demo.steps import print_text
from datavector.errors import DataVectorError, Interrupted
from datavector.utils.fs import locked
from devcluster import setup_commands
from devcluster.cluster_demo import guide, workspace
from devcluster.cluster_demo.providers import PROVIDERS, chosen_provider
from devcluster.pages import CommandFailed
from devcluster.programs import cache

ENTER = f"""
The cluster stays up until `make demo-cluster-down`. To use it in this terminal:

  cd {workspace.FOLDER.name} && . ./activate
"""
NEXT_STEPS = f"""Then try:

  kubectl -n datavector describe mergepolicy lesions
  kubectl -n north logs deployment/north
  kubectl -n north exec deployment/north -- datavector agent ledger

{guide.PAGE} explains each step, and goes on with a withdrawal."""


def create_cluster() -> None:
    """Create an empty cluster with the images loaded. It replaces an earlier one, in whatever state that is."""
    provider = chosen_provider()
    provider.check_prerequisites()
    remove_cluster()
    guide.print_heading("Create a cluster")
    workspace.create()
    provider.create()


def remove_cluster() -> None:
    for provider in PROVIDERS.values():
        provider.remove()
    workspace.remove()


def up() -> None:
    started_at = time.monotonic()
    create_cluster()
    created_at = time.monotonic()
    guide.follow()
    print_text(
        f"\nThe cluster and the container images took {created_at - started_at:.0f} s, "
        f"and all other steps {time.monotonic() - created_at:.0f} s."
    )
    print_text(f"{ENTER}\n{NEXT_STEPS}")


def empty() -> None:
    create_cluster()
    print_text(f"{ENTER}\nThen follow {guide.PAGE}.")


def down() -> None:
    remove_cluster()
    print_text("No demo cluster is left.")


def main() -> None:
    actions = {"up": up, "empty": empty, "down": down}
    parser = argparse.ArgumentParser(prog="python -m devcluster.cluster_demo", description=__doc__)
    parser.add_argument("action", choices=actions)
    action = actions[parser.parse_args().action]
    setup_commands.logger.addHandler(logging.StreamHandler(sys.stdout))
    setup_commands.logger.setLevel(logging.INFO)
    setup_commands.logger.propagate = False
    busy = DataVectorError("another `make demo-cluster` is running", remedy="wait for it, or stop it with Ctrl-C")
    start_again = "the same command starts again, and `make demo-cluster-down` removes what is left"
    try:
        with locked(cache() / "demo.lock", busy):
            action()
    except KeyboardInterrupt:
        raise Interrupted("interrupted", remedy=start_again) from None
    except setup_commands.SetupFailed as error:
        raise DataVectorError(str(error), remedy=start_again) from error
    except CommandFailed as error:
        inspect = f"`cd {workspace.FOLDER.name} && . ./activate && kubectl get pods --all-namespaces` shows the Pods"
        raise DataVectorError(f"this command failed:\n{error}", remedy=f"{inspect}; {start_again}") from error


if __name__ == "__main__":
    run(main)
