"""The agent's random histories with `personalised_model`, and with revocations, withdrawals and rejoins.

- `current` is never an incomplete or unsigned personalised model, wherever the agent is killed.
- No model is installed whose fit has read an excluded image, or has begun before a withdrawal.
- No model outlives a revocation of which the agent has heard, or a withdrawal.
- The aggregator takes nothing while a withdrawal stands there.
- In the end, the newest release is personalised.
"""

import os
from unittest.mock import Mock

import pytest
import torch

from agent.participant import loop, personalisation
from agent.releases.personalised_folder import PersonalisedFolder
from agent.releases.revocation import end_models
from agent.state_folder import AGENT, StateFolder
from agent.transport.disclosure_ledger import EntryKind
from agent.withdrawal import rejoin
from datavector.backbones.factory import build_model
from datavector.errors import NotReady
from datavector.head.shared import fit_shared_head
from datavector.release import LABELS_FILE
from datavector.release.checksums import hash_files, read_checksums
from datavector.release.personalised import is_personalised
from datavector.release.signature import Signers, read_signature, write_signature
from datavector.release.write import write_release
from datavector.training.inference import run_inference
from datavector.utils.fs import claim_folder
from tests.agent.histories import test_agent_histories
from tests.agent.histories.scripted_receiver import ScriptedReceiver
from tests.agent.histories.test_agent_histories import MODES, History, serving  # noqa: F401
from tests.agent.histories.witness import wrap
from tests.datavector.release.samples import lineage
from tests.datavector.training.dinov2 import small_base
from tests.files.graph_cache import write_graph_cached
from tests.harness.seeds import history_seeds


class ReleasingReceiver(ScriptedReceiver):
    """Also serves the signed releases that the test chooses."""

    def begin(self, base):
        super().begin(base)
        write_graph_cached(base, build_model(base))
        self.revoked = set()
        self.resources.revoked_among = lambda names: sorted(self.revoked.intersection(names))
        self.serve(self.publish())

    def serve(self, name):
        store = self.store
        folder = write_release(store.release(name), base=self.base, weights=store.weights(name), lineage=lineage(name))
        write_signature(folder, read_checksums(folder), certificate=store.signing.certificate, key=store.signing.key)
        self.served = name

    async def _describe_release(self, _request, _call):
        if self.served in self.revoked:
            raise NotReady("there is no release", remedy="wait")
        return await self._release_reply(self._versions[self.served])


class PersonalisedHistory(History):
    def __init__(self, seed, serving, relay, authority, folder, monkeypatch):  # noqa: F811
        super().__init__(seed, serving, relay, authority, folder, monkeypatch)
        self.archive.add(30)  # ten test patients remain after all objections
        self.settings = self.settings.model_copy(update={"personalised_model": True})
        self.state = StateFolder(self.settings.state)
        claim_folder(self.state.root, AGENT)
        self.folder = PersonalisedFolder(self.state.personalised)
        self.withdrawals = 0
        self.events_until_rejoin = 0
        wrap(monkeypatch, personalisation, "fit_personalised_model", self._fit)
        wrap(monkeypatch, personalisation, "install_model", self._install)
        monkeypatch.setattr("agent.runtime.signal", Mock())
        wrap(monkeypatch, loop, "poll_aggregator", self._poll)

    def happen(self):
        super().happen()
        if is_personalised(self.folder.served):
            signed = read_signature(self.folder.current, Signers(None, self.state.signer_certificate))
            assert signed.items() >= hash_files(self.folder.current).items()
        self.events_until_rejoin -= 1
        if self.events_until_rejoin == 0:
            agent_thread = self._agent_thread
            self._agent_thread = None  # it is another process
            self._rejoin()
            self._agent_thread = agent_thread

    def _choose(self, *events):
        # After a withdrawal, a hospital may begin with far fewer images. So the agent cannot miss a part of them.
        return super()._choose(*(event for event in events if not (self.withdrawals and event == "archive away")))

    def _request(self):
        match self._choose("work", "work", "release", "release", "revocation", "withdrawal"):
            case "release":
                self.aggregator.serve(self.aggregator.publish())
            case "revocation":
                self.aggregator.revoked.add(self.aggregator.served)
            case "withdrawal" if self.events_left > 5 and not self.archive.is_away:
                self._withdraw()
            case _:
                super()._request()

    def _withdraw(self):
        self.withdrawals += 1
        self.archive.additions += 1  # for the witness, which wants a reason for a new vector
        self.events_until_rejoin = self.random.randint(1, 5)
        for labels in self.folder.root.glob(f"*/{LABELS_FILE}"):
            if is_personalised(labels.parent.name.removesuffix(".partial")):
                os.utime(labels, (0, 0))  # a later fit can give an equal model
        self.state.ledger.decide(EntryKind.WITHDRAWAL, payload={"name": f"number-{self.withdrawals}"})
        if self._choose("the command goes on", "the command is killed") == "the command goes on":
            end_models(self.state)
            self._assert_no_withdrawn_model()

    def _rejoin(self):
        rejoin(self.settings, base_digest="")
        self._assert_no_withdrawn_model()
        if self.trains:  # a withdrawn vector is not accepted again, so the agent is restarted with another seed
            training = self.settings.training.model_copy(update={"seed": 100 * self.withdrawals})
            self.settings = self.settings.model_copy(update={"training": training})
            self.archive.additions += 1

    def run_agent(self, sleep):
        settings = self.settings
        super().run_agent(lambda seconds: sleep(seconds) or self.settings != settings)

    def _assert_no_withdrawn_model(self):
        assert all(labels.stat().st_mtime for labels in self.folder.root.glob(f"*/{LABELS_FILE}"))

    def _poll(self, poll, *arguments, **options):
        reply = poll(*arguments, **options)
        self._assert_no_withdrawn_model()
        assert self.folder.releases().isdisjoint(reply.revoked if self.mode == "offline" else self.aggregator.revoked)
        return reply

    def _fit(self, fit, release, base, own_model, training, test, run):
        self._fitted = self.witness._scans(test), self.withdrawals
        self.witness.used |= self.witness._scans(training) | self.witness._scans(test)
        self.happen()
        if self.events_left and self._choose("the fit goes on", "kill soon") == "kill soon":
            self.writes_until_kill = self.random.randint(1, 30)  # up to the switch
        return fit(release, base, own_model, training, test, run)

    def _install(self, install, *arguments):
        version = install(*arguments)
        print("installed:", version)
        scans, withdrawals = self._fitted
        self.witness._assert_consent(scans)
        assert withdrawals == self.withdrawals
        return version

    def _ask_for_everything(self):
        version = super()._ask_for_everything()
        self.aggregator.serve(version)
        return version

    def _has_contributed_to(self, version):
        is_up_to_date = is_personalised(self.folder.served) and self.folder.releases() == {version}
        return is_up_to_date and super()._has_contributed_to(version)


def base_with_fitted_head(folder, classes, size):
    """A random head may be worse than chance, and the agent would reject every release."""
    base = small_base(folder.with_name("random"), classes, size)
    colours = torch.tensor([(colour, 200 * (colour % 2), 90) for colour in range(0, 99, 3)], dtype=torch.uint8)
    features = run_inference(build_model(base), base, colours[:, :, None, None].repeat(1, 1, size, size)).features
    head = fit_shared_head(base.classes, features.numpy(), (colours[:, 0] % 2).long().numpy(), (), 0)
    return base.with_weights(folder, head.tensors(base))


@pytest.fixture(autouse=True)
def releasing_receiver(monkeypatch):
    monkeypatch.setattr(test_agent_histories, "small_base", base_with_fitted_head)
    monkeypatch.setattr(test_agent_histories, "ScriptedReceiver", ReleasingReceiver)


@pytest.mark.parametrize("seed", history_seeds(core=[0], count=6))
def test_personalised_model_is_whole_ends_in_time_and_returns(seed, serving, connect, authority, tmp_path, monkeypatch):  # noqa: F811
    relay = connect(serving.address, "serving", reading=True)
    PersonalisedHistory(seed, serving, relay, authority, tmp_path, monkeypatch).run()
