"""Types the platform guide, so that the demo and the guide have the same steps."""

import time
from contextlib import closing

from datavector.base_creation.pretrained import find_weights
from datavector.errors import BaseModelError, DataVectorError
from datavector_trials.demo.steps import print_text, spinner
from devcluster.cluster_demo import workspace
from devcluster.pages import CommandFailed, Terminal, page, section
from devcluster.ports import free_port
from devcluster.prerequisites import require_programs

PAGE = "docs/run-on-kubernetes.md"
SECTIONS = (
    "Install the aggregator",
    "Import a base model",
    "Apply a MergePolicy",
    "Install the first hospital",
    "Install the second hospital",
    "Watch the merge",
    "Request a prediction",
)
FORWARDED_PORT = "8080"
ARCHITECTURE = "dinov2_small"  # of the guide's base model


class StepFailed(DataVectorError):
    """A command of the guide has failed."""


class PrintingTerminal(Terminal):
    """Prints each file, and each command before it runs."""

    def save(self, name: str, content: str) -> None:
        print_text(f"$ cat > {name} <<'EOF'\n{content}EOF")
        super().save(name, content)

    def type(self, line: str) -> str:
        print_text(f"$ {line}")
        started_at = time.monotonic()
        with spinner(lambda: f"{time.monotonic() - started_at:.0f} s"):
            output = super().type(line)
        if output:
            print_text(output.expandtabs())
        return output


def check_prerequisites() -> None:
    """Check the programs that the guide calls, and download the weights that it needs."""
    require_programs("bash", "curl", "openssl", "tar")
    try:
        find_weights(ARCHITECTURE, None)
    except BaseModelError as error:
        raise DataVectorError(error.message, remedy="check your network, or set HTTPS_PROXY or HF_ENDPOINT") from error


def follow() -> None:
    text = page(PAGE, {FORWARDED_PORT: str(free_port())})
    terminal = PrintingTerminal(workspace.FOLDER, workspace.environment(), workspace.FOLDER / "transcript.txt")
    with closing(terminal):
        for number, heading in enumerate(SECTIONS, start=1):
            print_heading(f"[{number}/{len(SECTIONS)}] {heading}")
            try:
                terminal.follow(section(text, heading))
            except CommandFailed as error:
                raise StepFailed(
                    str(error).rstrip(),
                    remedy=f"the cluster is still up: `cd {workspace.FOLDER.name} && . ./activate`, "
                    f'and go on by hand at "{heading}" in {PAGE}',
                ) from error


def print_heading(text: str) -> None:
    print_text(f"\n{text}\n{'-' * len(text)}")
