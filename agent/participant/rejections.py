"""The task that judges a rejected release again, once the held-out images or their labels have changed.

The aggregator does not always offer a release for a second evaluation, so this task downloads it. It sends no result.
"""

from __future__ import annotations

import shutil
from dataclasses import replace
from functools import partial

import numpy as np

from agent.consent.guard import ConsentGuard
from agent.consent.roster import ALL_SPLITS
from agent.data.splits import digest_held_out
from agent.evaluation.evaluate import run_release
from agent.releases.download import download_release
from agent.releases.personalised_folder import PersonalisedFolder
from agent.runtime import Agent
from agent.training.finetune import TrainingInputs, load_images
from agent.transport.client import safe_join
from datavector.errors import NotReady
from datavector.inference.predict import Model
from datavector.personalisation.choice import HeldOut
from datavector.release.rejections import list_rejections


def reconsider_rejection(agent: Agent, inputs: TrainingInputs, guard: ConsentGuard) -> None:
    """Confirm or lift the rejection of the served release, if it rests on other labels than those of `inputs`."""
    state = agent.state
    labels = digest_held_out(inputs.images.records)
    outdated = {version for version, judged in list_rejections(state.personalised).items() if judged != labels}
    if not outdated:
        return
    describe = partial(agent.client.describe_release, inputs.policy.name)
    folder_of = partial(safe_join, state.evaluation_folder)
    try:
        release = describe()
        if release.version not in outdated:
            return
        permitted = guard.permit(ALL_SPLITS).images
        # Like the weights of an evaluation, it is never served, and so needs no signature.
        download = download_release(agent, release, describe, folder_of, verify=lambda _: None)
    except NotReady:  # there is no release, or it has not arrived in an offline bundle
        return
    download.replace_folder()
    try:
        model = Model.open(download.folder, None, use_gpu=agent.settings.training.device != "cpu")
    finally:
        shutil.rmtree(download.folder)
    split = "test" if len(permitted.subset("test")) else "val"
    (images,) = load_images(agent, replace(inputs, images=permitted), (split,))
    contradiction = ""
    if len(images):
        logits, is_ood, _ = run_release(model, images)
        patients = [record.group for record in images.records]
        untrained = np.zeros(len(model.classes), dtype=bool)
        test = HeldOut(model.classes, images.labels.numpy(), patients, logits, None, untrained)
        contradiction = replace(test, release_abstains=is_ood).contradiction
    PersonalisedFolder(state.personalised).judge(model.version, contradiction, labels)
