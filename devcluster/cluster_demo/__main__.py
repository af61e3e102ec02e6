"""Create a cluster and run DataVector in it (up), only create it (empty), or remove it (down).

The cluster is kind, or with CLUSTER=here a node on this machine.
"""

import argparse
import logging
import sys
import time

from datavector.commands.main import exit_on_error
from datavector.errors import DataVectorError, Interrupted
from datavector.utils.fs import locked
from datavector_trials.demo.steps import print_text
from devcluster import setup_commands
from devcluster.choice import demo_choice
from devcluster.cluster_demo import guide, reuse, workspace
from devcluster.cluster_demo.providers import PROVIDERS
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


def prepare_cluster() -> None:
    """Provide an empty cluster with the current images. The quick steps come first, so that a failure costs little."""
    provider = PROVIDERS[demo_choice()]
    provider.check_prerequisites()
    guide.check_prerequisites()
    guide.print_heading("Create a cluster")
    if reuse.empty_existing_cluster():
        workspace.reset()
    else:
        remove_cluster()
        workspace.reset()
        provider.create()
        reuse.mark_reusable()
    provider.provide_images()


def remove_cluster() -> None:
    for provider in PROVIDERS.values():
        provider.remove()
    workspace.remove()


def up() -> None:
    started_at = time.monotonic()
    prepare_cluster()
    created_at = time.monotonic()
    guide.follow()
    print_text(
        f"\nThe cluster and the container images took {created_at - started_at:.0f} s, "
        f"and all other steps {time.monotonic() - created_at:.0f} s."
    )
    print_text(f"{ENTER}\n{NEXT_STEPS}")


def empty() -> None:
    prepare_cluster()
    print_text(f"{ENTER}\nThen follow {guide.PAGE}.")


def down() -> None:
    remove_cluster()
    print_text("No demo cluster is left.")


def main() -> None:
    actions = {"up": up, "empty": empty, "down": down}
    parser = argparse.ArgumentParser(prog="python -m devcluster.cluster_demo", description=__doc__)
    parser.add_argument("action", choices=actions)
    name = parser.parse_args().action
    setup_commands.logger.addHandler(logging.StreamHandler(sys.stdout))
    setup_commands.logger.setLevel(logging.INFO)
    setup_commands.logger.propagate = False
    busy = DataVectorError("another `make demo-cluster` is running", remedy="wait for it, or stop it with Ctrl-C")
    target = "demo-cluster" if name == "up" else f"demo-cluster-{name}"
    start_again = f"repeat `make {target}` with the same arguments"
    if name != "down":
        start_again += ", which keeps a working node; `make demo-cluster-down` removes it"
    try:
        with locked(cache() / "demo.lock", busy):
            actions[name]()
    except KeyboardInterrupt:
        raise Interrupted("interrupted", remedy=start_again) from None
    except setup_commands.SetupFailed as error:
        raise DataVectorError(str(error), remedy=start_again) from error
    except guide.StepFailed as error:
        raise DataVectorError(error.message, remedy=f"{error.remedy}. Or {start_again}") from error


if __name__ == "__main__":
    with exit_on_error():
        main()
