"""The folder in which the guide's commands run: synthetic images, the charts, the programs and a kubeconfig."""

import os
import shlex
import shutil

from datavector_trials.demo.images.lesions import LABELS
from datavector_trials.demo.images.synthetic import ImageGroup, equal_shares, generate_groups
from datavector_trials.demo.steps import print_text
from devcluster import ROOT

FOLDER = ROOT / "demo-cluster-out"
DATA = FOLDER / "data"
CLUSTER = FOLDER / "cluster"  # what lasts as long as the cluster
PROGRAMS = CLUSTER / "bin"
KUBECONFIG = CLUSTER / "kubeconfig"

HOSPITALS = ("north", "south")
IMAGES_BY_SPLIT = {"train": 100, "test": 50}
REFERENCE_IMAGES = 30  # from each hospital's camera; a detector that knows only a third camera refuses their images
# Variables that would point a command to another cluster or namespace, or change its settings.
IGNORED_PREFIXES = ("HELM_KUBE", "HELM_NAMESPACE", "KUBERNETES_MASTER", "DATAVECTOR_")


def reset() -> None:
    """Give the folder the content with which the guide begins."""
    kept = {CLUSTER, DATA}  # kind's node has mounted DATA, and would not see a new folder of that name
    for folder in kept:
        folder.mkdir(parents=True, exist_ok=True)
    for path in {*FOLDER.iterdir(), *DATA.iterdir()} - kept:
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()
    print_text(f"Drawing synthetic skin lesions into {DATA}")
    for clinic, hospital in enumerate(HOSPITALS):
        groups = [ImageGroup(split, clinic, count, equal_shares(LABELS)) for split, count in IMAGES_BY_SPLIT.items()]
        generate_groups(DATA / hospital, groups, seed=0)
    groups = [ImageGroup("train", clinic, REFERENCE_IMAGES, equal_shares(LABELS)) for clinic in range(len(HOSPITALS))]
    generate_groups(DATA / "reference", groups, seed=1)
    for path in (DATA, *DATA.rglob("*")):  # the agents run as another user
        path.chmod(0o755 if path.is_dir() else 0o644)
    shutil.copy(min(DATA.glob("north/test/melanoma/*")), FOLDER / "melanoma.jpg")
    (FOLDER / "charts").symlink_to(ROOT / "charts")
    script = [f"unset {name}" for name in os.environ if name.startswith(IGNORED_PREFIXES)]
    script.append(f"export KUBECONFIG={shlex.quote(str(KUBECONFIG))}")
    script.append(f'export PATH={shlex.quote(str(PROGRAMS))}:"$PATH"')
    (FOLDER / "activate").write_text("".join(f"{line}\n" for line in script), encoding="utf-8")


def environment() -> dict[str, str]:
    """Return the variables of a shell that has sourced `activate`."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(IGNORED_PREFIXES)}
    return inherited | {"KUBECONFIG": str(KUBECONFIG), "PATH": f"{PROGRAMS}:{os.environ['PATH']}"}


def remove() -> None:
    if FOLDER.exists():
        print_text(f"Removing {FOLDER}")
        shutil.rmtree(FOLDER)
