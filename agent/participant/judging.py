"""The task that judges the served release, unless an evaluation or a personalised fit has done so on the same labels.

The aggregator offers a release for evaluation only once, so this task downloads it. It sends no result.
"""

import shutil
from dataclasses import replace

from agent.catalogue.roster import ALL_SPLITS
from agent.consent.guard import ConsentGuard
from agent.releases.download import ReleaseDownload
from agent.releases.judgements import is_judged, judge, mark_judged
from agent.releases.revocation import held_releases
from agent.runtime import Agent
from agent.training.finetune import TrainingInputs, load_images
from agent.transport.client import safe_join
from datavector.errors import NotReady
from datavector.release.lineage import read_description


def judge_served_release(agent: Agent, inputs: TrainingInputs, guard: ConsentGuard) -> None:
    state = agent.state
    records = inputs.images.records
    split = "test" if len(inputs.images.subset("test")) else "val"
    # Asking for a release puts it into every offline bundle, which only a hospital that has fetched one needs.
    is_unneeded = agent.settings.offline_dir and not held_releases(state)
    if is_unneeded or not len(inputs.images.subset(split)):
        return
    try:
        release = agent.client.describe_release(inputs.policy.name)
        if not release.files or is_judged(state, release.version, records):
            return
        permitted = guard.permit(ALL_SPLITS).images
        if is_judged(state, release.version, permitted.records):  # by an evaluation, on the images that are left
            mark_judged(state, release.version, records)
            return
        # Like the weights of an evaluation, it is never served, and so needs no signature.
        download = ReleaseDownload(release, safe_join(state.evaluation_folder, release.version))
        download.fetch(agent, verify=lambda _: None)
    except NotReady:  # there is no release, or it has not arrived in an offline bundle
        return
    download.replace_folder()
    try:
        if read_description(download.folder)["base"]["digest"] != inputs.base.digest:  # its classes may differ
            mark_judged(state, download.release.version, records)
            return
        # Imported late, because it loads ONNX Runtime.
        from agent.evaluation.evaluate import find_contradiction

        (images,) = load_images(agent, replace(inputs, images=permitted), (split,))
        contradiction = find_contradiction(download.folder, images, use_gpu=agent.settings.training.device != "cpu")
    finally:
        shutil.rmtree(download.folder)
    judge(state, download.release.version, contradiction, records)
