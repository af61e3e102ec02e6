"""A random history of a consortium, which checks the promises as it goes."""

import random
from datetime import datetime, timedelta

from agent.catalogue_file import ErasureForgotten, forgotten_erasures, read_catalogue
from aggregator.resources.version import ModelVersion, Phase
from aggregator.store.scheduled_withdrawals import read_scheduled
from datavector.errors import AlreadyWithdrawn
from datavector_trials.simulation.virtual_aggregator import NEVER
from tests.histories.consortium import DAY, HOUR, MINUTE, WEEK, Consortium, open_consortium
from tests.histories.hospital import Training
from tests.histories.promises import FixedDecisions, revealed_groups, served_patients

EVENTS = 10
PAUSES = (0 * MINUTE, 20 * MINUTE, 40 * MINUTE, 2 * HOUR, 2 * HOUR, DAY, 3 * DAY)


def play(seed: int, backend=None, *, begins_with_pin: bool = False) -> History:
    rng = random.Random(seed)
    hospitals = "abcde"[: rng.randint(3, 5)]
    together = rng.choice((2, 2, 2, 3))
    spec = {
        "trigger": {
            "minHospitals": together,
            "together": together,
            "minIntervalSeconds": rng.choice((0, 0, 5 * 86400)),
        },
        "generations": {"most": rng.choice((0, 1, 1, 1, 2))},
        "historyLimit": rng.choice((1, 5)),
        "expectedMembers": rng.choice((None, [*hospitals])),
    }
    print(spec)
    with open_consortium(backend, **spec) as consortium:
        history = History(consortium, rng, hospitals)
        if begins_with_pin:
            history.begin_with_pin()
        history.run()
    return history


class History:
    """Lets things happen to a consortium, and then lets it come to rest.

    Attributes:
        withdrawn: the trainings whose withdrawal an aggregator has confirmed.
        served: after each event, the hospitals in the served model.
    """

    def __init__(self, consortium: Consortium, rng: random.Random, hospitals: str) -> None:
        self.consortium = consortium
        self.random = rng
        self.periods = {name: rng.choice((None, None, None, DAY, WEEK)) for name in hospitals}
        self.withdrawn: set[Training] = set()
        self.served: list[list[str]] = []
        self._departed: set[str] = set()
        self._stopped: set[str] = set()
        self._deadlines: dict[tuple[str, str], datetime] = {}
        self._earlier: dict[tuple[str, str], set[Training]] = {}
        self._tested_until: dict[str, datetime] = {}  # the versions whose thresholds an erased patient may have set
        self._pinned: str | None = None
        self._has_backup = self._is_restored = self._has_lost_work = False
        consortium.jobs.duration = rng.choice((timedelta(), 15 * MINUTE))
        self._decisions = FixedDecisions(consortium)
        consortium.aggregator.after_round.append(self._check_served)
        consortium.aggregator.after_round.append(self._check_pin)
        consortium.aggregator.after_work.append(self._check_taken)
        consortium.aggregator.after_download.append(self._check_version)

    def begin_with_pin(self) -> None:
        """Pin the first finished model, and finish another behind it. Few histories get that far by chance."""
        for name in self.periods:
            self._start(name)
        self.consortium.finish_updates()
        self._pin(self.consortium.served.name)
        self.consortium.add_images(*self.periods)
        interval = timedelta(seconds=self.consortium.policy.spec.trigger.min_interval_seconds)
        self.consortium.run(interval + max(filter(None, self.periods.values()), default=DAY) + 3 * HOUR)
        self.consortium.finish_updates()
        assert self._passed()[-1].name != self._pinned

    def run(self) -> None:
        consortium = self.consortium
        for name in [*self.periods][: self.random.randint(2, len(self.periods))]:
            self._start(name)
        events = [self.join, self.add_images, self.withdraw_or_rejoin, self.back_up_or_restore, self.erase] * 2
        events += [
            self.stop_or_return,
            self.erase_and_restore_agent,
            self.withdraw_and_lose_state,
            self.kill_agent,
            self.kill_aggregator,
            self.spoil_job,
        ]
        for _ in range(EVENTS):
            pause = self.random.choice(PAUSES)
            for name in consortium.agents if pause >= DAY else ():  # an agent that waits for this polls every minute
                self._repeat_forgotten(name)
            consortium.run(pause)
            self.served.append(sorted(served_patients(consortium)))
            pins = [self.pin_or_unpin] * 6 if any(version.is_pinnable for version in self._passed()) else []
            event, hospital = self.random.choice(events + pins), self.random.choice([*consortium.agents])
            print(f"{consortium.now:%j %H:%M} --- {event.__name__} {hospital}")
            event(hospital)
        self._come_to_rest()
        self.served.append(sorted(served_patients(consortium)))
        assert not revealed_groups(consortium, consortium.policy.spec.trigger.min_cohort_size - 1)

    # --- Events

    def join(self, _hospital: str) -> None:
        for name in [name for name in self.periods if name not in self.consortium.agents][:1]:
            self._start(name)

    def add_images(self, hospital: str) -> None:
        self.consortium.add_images(hospital)

    def stop_or_return(self, hospital: str) -> None:
        if hospital in self._stopped:
            self._start(hospital)
        else:
            self.consortium.stop(hospital)
            self._stopped.add(hospital)

    def withdraw_or_rejoin(self, hospital: str) -> None:
        if hospital in self._departed:
            self.consortium.rejoin(hospital)
            self._departed.remove(hospital)
        elif self.consortium.sent[hospital]:
            self.consortium.withdraw(hospital)
            self._departed.add(hospital)
            self.withdrawn |= self.consortium.sent[hospital]

    def withdraw_and_lose_state(self, hospital: str) -> None:
        """Only the aggregator knows of the withdrawal, until the agent has connected."""
        consortium = self.consortium
        if consortium.sent[hospital] and hospital not in self._departed and not consortium.erased[hospital]:
            backup = self.random.choice(({}, consortium.back_up_agent(hospital)))
            self.withdraw_or_rejoin(hospital)
            consortium.restore_agent(hospital, backup)
            self._start(hospital)
            consortium.run(MINUTE)

    def erase(self, hospital: str) -> None:
        consortium = self.consortium
        self._repeat_forgotten(hospital)
        if consortium.sent[hospital] and hospital not in self._departed:
            within = self.random.choice((0, 2, 28)) * DAY
            is_tested = len(self._deadlines) % 2 == 1
            for name, version in consortium.versions.items() if is_tested else ():
                if hospital in version.hospitals and hospital in consortium.store.evaluators(name):
                    self._tested_until[name] = min(self._tested_until.get(name, NEVER), consortium.now + within)
            patient = consortium.erase(hospital, within, "test" if is_tested else "train")
            self._deadlines[hospital, patient] = consortium.now + within
            self._earlier[hospital, patient] = {*consortium.sent[hospital]}

    def erase_and_restore_agent(self, hospital: str) -> None:
        """The agent's backup is older than an erasure. A person repeats that before the next one, or within a day."""
        if self.consortium.sent[hospital] and hospital not in self._departed:
            backup = self.consortium.back_up_agent(hospital)
            self.erase(hospital)
            self.consortium.run(self.random.choice(PAUSES))
            self.consortium.restore_agent(hospital, backup)
            self._start(hospital)
            self.consortium.run(MINUTE)

    def _repeat_forgotten(self, hospital: str) -> None:
        state = self.consortium.agents[hospital].state
        for request in forgotten_erasures(state, read_catalogue(state)):
            self.consortium.repeat_erasure(hospital, request.name)

    def kill_agent(self, hospital: str) -> None:
        self.consortium.agents[hospital].calls_until_kill = self.random.randint(1, 8)

    def kill_aggregator(self, _hospital: str) -> None:
        self.consortium.aggregator.actions_until_kill = self.random.randint(1, 10)

    def back_up_or_restore(self, _hospital: str) -> None:
        if self._has_backup and self.random.random() < 0.8:
            self._is_restored = True
            self._decisions.restore(loses_resources=self.random.random() < 0.5)
        else:
            self._decisions.back_up()
            self._has_backup = True

    def pin_or_unpin(self, _hospital: str) -> None:
        """Pin a finished model, mostly an older one if there is one. A second such event may remove the pin."""
        finished = [version.name for version in self._passed() if version.is_pinnable]
        is_removing = self._pinned and self.random.random() < 0.5
        self._pin(None if is_removing else self.random.choice(finished[:-1] * 2 + finished))

    def _pin(self, name: str | None) -> None:
        print(f"pinned: {name}")
        self._pinned = name
        self.consortium.edit_policy(pinnedVersion=name)
        self.consortium.run(MINUTE)

    def spoil_job(self, hospital: str) -> None:
        """From now on, jobs fail, or quarantine a hospital's vectors. The second such event ends that."""
        jobs = self.consortium.jobs
        jobs.fails = jobs.is_outlier = lambda _: False
        match "" if self._has_lost_work else self.random.choice(("failure", "quarantine")):
            case "failure":
                generation = self.random.randint(0, 1)
                jobs.fails = lambda version: version.spec.generation == generation
            case "quarantine":
                jobs.is_outlier = lambda entry: entry.hospital == hospital
        self._has_lost_work = True

    def _start(self, hospital: str) -> None:
        self._stopped.discard(hospital)
        self.consortium.start(hospital, every=self.periods[hospital], trains=self.random.choice((30, 90)) * MINUTE)

    # --- Promises

    def _come_to_rest(self) -> None:
        """Let every hospital connect, with as many members as a model needs."""
        consortium = self.consortium
        consortium.jobs.fails = consortium.jobs.is_outlier = lambda _: False
        self._pin(None)
        for name in sorted(self._stopped | self.periods.keys() - consortium.agents.keys()):
            self._start(name)
        for name in consortium.agents:
            self._repeat_forgotten(name)
        while len(self.periods) - len(self._departed) < consortium.policy.spec.trigger.min_hospitals:
            self.withdraw_or_rejoin(min(self._departed))
        members = self.periods.keys() - self._departed
        consortium.run(max(filter(None, self.periods.values()), default=DAY) + 3 * HOUR)
        if self._has_lost_work:  # a quarantined hospital, or a failed first merge, waits for other data
            consortium.add_images(*sorted(members))
            consortium.run(max(filter(None, self.periods.values()), default=DAY) + 3 * HOUR)
        consortium.finish_updates()
        self._check_served()
        served = served_patients(consortium)
        assert served.keys() == members
        assert len(read_scheduled(consortium.store.root)) == len(self._deadlines)
        for (hospital, patient), earlier in self._earlier.items():
            assert not any(patient in patients for patients in served.get(hospital, ()))
            assert not any(patient in later.patients for later in consortium.sent[hospital] - earlier)
        exits = [error for agent in consortium.agents.values() for error in agent.errors]
        assert all(isinstance(error, AlreadyWithdrawn | ErasureForgotten) for error in exits), exits

    def _check_served(self) -> None:
        consortium = self.consortium
        if consortium.served:
            self._check_version(consortium.served.name)
        elif consortium.timeline and not self._is_restored:
            _, lost = consortium.timeline[-2]
            assert consortium.versions[lost.name].status.phase is Phase.REVOKED, "clients lose a model without need"

    def _passed(self) -> list[ModelVersion]:
        """Return the Ready versions that are not held back, oldest first."""
        passed = (version for version in self.consortium.backend.registry.versions() if version.is_served)
        return sorted(passed, key=lambda version: version.status.ready_at)

    def _check_pin(self) -> None:
        """Clients get the pinned version, which only a revocation ends, and else the newest that has passed."""
        served = self.consortium.served
        passed = self._passed()
        if self._pinned in (version.name for version in passed if version.is_pinnable):
            expected = self._pinned
        elif self._pinned and self._is_restored:  # the backup may lack that version, and have an earlier pin
            return
        else:
            assert not self._pinned or self.consortium.versions[self._pinned].status.phase is Phase.REVOKED
            expected = passed[-1].name if passed else None
        is_withheld = served is None and self._is_restored
        assert is_withheld or (served and served.name) == expected

    def _check_taken(self, hospital: str) -> None:
        assert hospital not in self._departed, f"work of {hospital} is taken while its withdrawal stands"

    def _check_version(self, name: str) -> None:
        trainings = self.consortium.trainings_in(self.consortium.versions[name])
        assert self.withdrawn.isdisjoint(trainings), f"{name} is given out with a withdrawn vector"
        assert self.consortium.now < self._tested_until.get(name, NEVER), f"{name} outlives its erased results"
        for training in trainings:
            deadlines = [self._deadlines.get((training.hospital, patient), NEVER) for patient in training.patients]
            assert self.consortium.now < min(deadlines), f"{name} is given out after an erasure's deadline"
