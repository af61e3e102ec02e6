"""Two years of a consortium, with always-on agents, a tiny network and the default policy.

After each event, the served model, its reports and the coordinator's page are compared with the hospitals' images.
Only time is compressed: the quiet period, the polls and the agents' daily limits.
"""

import json
import re
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path

import numpy as np
from PIL import Image

from aggregator.resources.policy import PolicyStatus
from aggregator.resources.update import Outcome, StepName
from aggregator.store.inbox import View
from datavector.status.overview import read_overview
from tests.datavector.training.dinov2 import ARCHITECTURE
from tests.integration import processes
from tests.integration.processes import Consortium, Process

POLICY_NAME = "trial"
COLOURS = {"bcc": (70, 190, 90), "melanoma": (60, 90, 200), "nevus": (200, 90, 60)}
TRAINING = {"epochs": 3, "max_retrains_per_day": 1000}
TEST_PATIENTS = 6  # of each class at each hospital
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class TwoYears:
    """The hospitals' side of the story. The caller runs the aggregator, and sets these attributes.

    Attributes:
        address, store: Of the aggregator.
        use_base: Imports `consortium.base`, and applies the given spec of the policy.
        load_certificate: Hands the renewed certificate to the aggregator.
        refresh_store: Updates `store`, if that is only a copy.
    """

    address: str
    store: Path
    use_base: Callable[[dict], None]
    load_certificate: Callable[[], object]

    def __init__(self, folder: Path, running: ExitStack) -> None:
        self.consortium = Consortium(
            folder, folder / "certs", folder, folder / "data", TRAINING, running, ("tests.harness.forked", "datavector")
        )
        self.agents: dict[str, Process] = {}
        self.classes = ["melanoma", "nevus"]
        self.url = ""
        self.refresh_store: Callable[[], None] = lambda: None
        self._rng = np.random.default_rng(0)
        self._command("certs", "init", "--output", "certs")

    # --- The events

    def begin(self) -> None:
        self._change_base("first")
        for hospital, days in (("north", 365), ("south", 20)):
            self._join(hospital, days)
        self._wait_until_finished()
        server = self.consortium.start(
            "serve", self.store, "--web", "--ca", "certs/ca.crt", "--listen", "127.0.0.1:0", log="serve"
        )
        self.url = f"http://{server.wait_for('listening on http://').split()[0]}"
        self.check()

    def join_late(self, while_waiting: Callable[[], None] = lambda: None) -> None:
        """West uploads and disconnects, so the update waits until it is back."""
        self._command("certs", "issue", "--hospital", "west")
        self._add_patients("west", *self.classes)
        self.consortium.agent("west", self.address, "--once").succeed()
        self._wait_for_only("west", StepName.RETRAINING)
        while_waiting()
        self._restart("west")
        self.check()

    def keep_growing(self) -> None:
        """North adds images before each of its connections, and clients get those of the first after the third."""
        self._stop("north")
        before = self._release()["version"]
        sizes = []
        for step in (StepName.RETRAINING, StepName.EVALUATING, StepName.ENDED):
            self._draw(self._images("north") / "train", 4, *self.classes)
            sizes.append(len([*self._images("north").glob("train/*/*")]))
            output = self.consortium.agent(
                "north", self.address, "--once", privacy={}, evaluation={"max_per_day": 1000}
            ).succeed()
            assert ("Left for the next update" in output) == (len(sizes) > 1)
            if step is StepName.RETRAINING:
                self._wait_for_only("north", step)
                assert self._release()["version"] == before
            elif step is StepName.EVALUATING:
                self._wait_for_only("north", step)
        self.until(lambda: self._release()["version"] != before, "the update's model")
        release = self._release()
        assert [entry["sampleCount"] for entry in release["inputs"] if entry["hospital"] == "north"] == sizes[:1] * 2
        self._restart("north")
        self.check()

    def status(self) -> PolicyStatus:
        (policy,) = View.read(self.store).policies
        return policy.status

    def _wait_for_only(self, hospital: str, step: StepName) -> None:
        def awaits_only_it() -> bool:
            update = self.status().update
            return (update.step, update.awaited_hospitals) == (step, (hospital,))

        self.until(awaits_only_it, f"{step} to wait only for {hospital}")

    def live_on(self) -> None:
        self._correct_labels()
        self._rename()
        self._renew_certificates()
        self.classes.insert(0, "bcc")
        for hospital in self.agents:
            self._add_patients(hospital, "bcc")
        self._move("more-classes")
        self._move("other-backbone", "--architecture", "timm/test_vit", "--size", "32")
        self._withdraw("north")
        self.check()
        assert "north, west : withdrawn" in self._page()

    def _join(self, hospital: str, days: int) -> None:
        self._command("certs", "issue", "--hospital", hospital, "--days", str(days))
        self._add_patients(hospital, *self.classes)
        self._restart(hospital)

    def _correct_labels(self) -> None:
        """Two images change places, so that no count tells the aggregator of it."""
        old = {entry["digest"] for entry in self._release()["inputs"] if entry["hospital"] == "south"}
        first, second = (min((self._images("south") / "train" / label).iterdir()) for label in self.classes)
        self._stop("south")
        first.rename(second.with_name(first.name))
        second.rename(first.with_name(second.name))
        self._restart("south")
        self.check()
        assert old.isdisjoint(entry["digest"] for entry in self._release()["inputs"])

    def _rename(self) -> None:
        consortium = self.consortium
        self._command("certs", "issue", "--hospital", "west-bank")
        self._stop("west")
        (consortium.folder / "west-bank").mkdir()
        (consortium.folder / "west-bank/state").symlink_to(consortium.folder / "west/state")
        self._images("west-bank").symlink_to(self._images("west"))
        refused = consortium.agent("west-bank", self.address, "--once")
        assert (refused.wait(), "has contributed as 'west'" in refused.output) == (2, True)
        refused = consortium.run("west-bank", "withdraw", "--yes")
        assert (refused.wait(), "NOT withdrawn" in refused.output) == (1, True)
        self._withdraw("west")
        consortium.run("west-bank", "rejoin").succeed()
        consortium.training = TRAINING | {"seed": 1}
        self._restart("west-bank")
        self.check()
        consortium.run("west-bank", "lineage").succeed()

    def _renew_certificates(self) -> None:
        assert "Certificates that expire soon: south" in self._page()
        self._stop("south")
        self._command("certs", "issue", "--hospital", "south")
        self._command("certs", "issue", "--aggregator", "--days", "700")
        self.load_certificate()
        self._restart("south", training=TRAINING)
        soon = datetime.now(UTC) + timedelta(days=400)
        self.until(lambda: read_overview(self.store).certificates.dates["aggregator"] > soon, "the new certificate")
        assert "expire soon" not in self._page()
        self.check()

    def _move(self, name: str, *options: str) -> None:
        """Two hospitals train the new base model, and clients keep the old one while the update awaits the third."""
        served = self._release()["version"]
        *early, late = sorted(self.agents)
        self._change_base(name, *options)
        missing = f"{', '.join((*early, late))} : not moved to the new base model yet"
        self.until(lambda: missing in self._page(), missing)
        for hospital in early:
            self._restart(hospital)
        self._wait_for_only(late, StepName.COLLECTING)
        missing = f"Missing west : withdrawn. {late} : not moved"
        self.until(lambda: missing in self._page(), missing)
        assert self._answering_version() == served
        self._restart(late)
        self.check()

    def _withdraw(self, hospital: str) -> None:
        served = self._release()["version"]
        self._stop(hospital)
        assert served in self.consortium.run(hospital, "withdraw", "--yes").succeed()
        self.until(lambda: not list((self.store / "releases").glob(f"*{served}*")), "the revocation")
        self.until(lambda: self.status().update.version != served, "the status, which follows the revocation")

    # --- The truth

    def check(self) -> None:
        self._wait_until_finished()
        release = self._release()
        sizes = {name: len([*self._images(name).glob("train/*/*")]) for name in sorted(self.agents)}
        assert (release["base"]["name"], release["classes"]) == (self.consortium.base.name, self.classes)
        inputs = [(entry["hospital"], entry.get("generation", 0), entry["sampleCount"]) for entry in release["inputs"]]
        assert sorted(inputs) == [(name, generation, size) for name, size in sizes.items() for generation in (0, 1)]
        assert release["head"]["kind"] == "site"
        results = release["evaluation"]["hospitals"]
        patients = {name: result["images"] + (result["refused"] or 0) for name, result in results.items()}
        assert patients == dict.fromkeys(sizes, TEST_PATIENTS * len(self.classes))

        self.until(lambda: f"{release['version']} is served" in self._page(), "the page to name the model")
        self.until(lambda: self._answering_version() == release["version"], "the server to load it")
        for label in self.classes:
            answers = [self._predict(image) for image in (self._images("north") / "test" / label).iterdir()]
            classified = [answer for answer in answers if answer["status"] != "out_of_distribution"]
            assert len(classified) >= TEST_PATIENTS / 2  # the detector refuses a few images of the right kind
            assert {answer["classes"][0]["label"] for answer in classified} == {label}
        report = self._page(f"/releases/{release['version']}/report.html")
        assert f"trained on {sum(sizes.values())} images of {len(sizes)} hospitals" in report
        card = (self.store / "releases" / POLICY_NAME / "MODEL_CARD.md").read_text().replace("\\", "")
        assert "1 retraining from a merged model" in card
        assert all(f"{name} ({size} training images)" in card for name, size in sizes.items())
        page = self._page()
        assert f"Contributed {', '.join(f'{name} ({size} images)' for name, size in sizes.items())} Missing" in page
        assert all(f"{POLICY_NAME}: {size} images" in page for size in sizes.values())

    def _wait_until_finished(self) -> None:
        def is_finished() -> bool:
            for agent in self.agents.values():
                assert not agent.ended, agent.output
            if any((self.store / "inbox").glob("*.json")):
                return False
            view = View.read(self.store)
            [status] = [policy.status for policy in view.policies]
            update = status.update
            assert not any(vector.quarantine_reason for vector in view.vectors), status.conditions
            assert not (update and update.failed_version), status.waiting_for
            if not update or update.outcome is not Outcome.SERVED or status.next_update.reason:
                return False
            (served,) = (version for version in view.versions if version.name == update.version)
            release = self._release()
            is_published = release["version"] == served.name and not release.get("interim")
            return is_published and served.status.evaluation.hospitals.keys() >= self.agents.keys()

        self.until(is_finished, "the update's last model")

    def _release(self) -> dict:
        return json.loads((self.store / "releases" / POLICY_NAME / "release.json").read_bytes())

    def _page(self, path: str = "/") -> str:
        with DIRECT.open(self.url + path) as response:
            return " ".join(re.sub(r"<[^>]+>", " ", response.read().decode()).split())

    def _answering_version(self) -> str:
        return self._predict(min(self._images("north").glob("test/*/*")))["model"]["version"]

    def _predict(self, image: Path) -> dict:
        with DIRECT.open(f"{self.url}/api/v1/predict", image.read_bytes()) as response:
            return json.load(response)

    # --- Helpers

    def until(self, condition: Callable[[], object], what: str, **options: Process) -> None:
        def holds() -> object:
            self.refresh_store()
            return condition()

        processes.until(holds, what, interval=0.25, **options)  # pages and views take time to read

    def _command(self, *arguments: str | Path) -> None:
        self.consortium.start(*arguments, log="command").succeed()

    def _change_base(self, name: str, *options: str) -> None:
        self.consortium.base = self.consortium.folder / name
        self._draw(self._images(name), 25, *self.classes)
        network = options or ("--architecture", ARCHITECTURE, "--size", "42")
        files = ("--images", self._images(name), "--output", name)
        self._command("base", "create", *network, "--weights", "random", "--name", name, *files)
        self.use_base({"baseModelRef": name, "trigger": {"quietPeriodSeconds": 2}})

    def _restart(self, hospital: str, **changes: object) -> None:
        """Start an agent anew, and wait until the aggregator has the vector of its current images."""
        self._stop(hospital)
        agent = self.consortium.agent(hospital, self.address, privacy={}, evaluation={"max_per_day": 1000}, **changes)
        self.agents[hospital] = agent
        self.until(
            lambda: re.search("(delivered|already uploaded|not sent): ", agent.output), "the upload", process=agent
        )

    def _stop(self, hospital: str) -> None:
        if agent := self.agents.pop(hospital, None):
            assert agent.terminate() == 0, agent.output

    def _images(self, owner: str) -> Path:
        return self.consortium.data / owner

    def _add_patients(self, hospital: str, *labels: str) -> None:
        self._draw(self._images(hospital) / "train", int(self._rng.integers(18, 26)), *labels)
        self._draw(self._images(hospital) / "test", TEST_PATIENTS, *labels)

    def _draw(self, folder: Path, count: int, *labels: str) -> None:
        for label in labels:
            (folder / label).mkdir(parents=True, exist_ok=True)
            for _ in range(count):
                pixels = (self._rng.normal(0, 30, (10, 10, 3)) + COLOURS[label]).clip(0, 255).astype(np.uint8)
                Image.fromarray(pixels).resize((48, 48)).save(folder / label / f"{self._rng.bytes(5).hex()}.png")
