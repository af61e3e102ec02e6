"""`helm lint --strict` of every chart, each with the values that it needs: `python -m tests.charts.lint`."""

import sys

from devcluster.programs import NoCluster, find_helm
from tests.charts.rendering import AGENT, AGGREGATOR, CHARTS, MIN_KUBE_VERSION, HelmFailed, run_helm

REQUIRED = {"agent": AGENT, "aggregator": AGGREGATOR, "crds": {}}


def main() -> None:
    try:
        helm = find_helm()
    except NoCluster as error:
        print(f"charts are not linted: {error}")
        return
    for chart, values in REQUIRED.items():
        try:
            run_helm(helm, "lint", "--strict", f"--kube-version={MIN_KUBE_VERSION}", str(CHARTS / chart), values=values)
        except HelmFailed as error:
            sys.exit(f"charts/{chart}: {error}")
    print(f"charts are linted: {', '.join(REQUIRED)}")


if __name__ == "__main__":
    main()
