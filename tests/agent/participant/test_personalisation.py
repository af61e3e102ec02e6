"""Real agents keep their folder `personalised` at the served release, and a real server follows it."""

import json
import re
import shutil
from contextlib import nullcontext, suppress
from functools import partial
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from agent.catalogue_file import read_history
from agent.consent.guard import MODEL_IN_USE
from agent.evaluation.evaluate import evaluate
from agent.participant import personalisation
from agent.releases.download import verify_download
from agent.releases.fetch import fetch_release
from agent.releases.personalised_folder import PersonalisedFolder
from agent.settings import Training
from agent.transport.disclosure_ledger import EntryKind
from datavector.config import write_toml
from datavector.errors import DataVectorError
from datavector.pki.authority import issue_hospital
from datavector.release import DESCRIPTION_FILE, REPORT_FILE
from datavector.release.lineage import is_interim, read_description
from datavector.release.personalised import is_personalised, release_of
from datavector.utils.fs import write_json
from tests.agent.catalogue.catalogues import note
from tests.agent.participant.conftest import skip_retraining
from tests.datavector.release.pages.page_checks import text_of
from tests.integration.conftest import CLASSES, draw_images
from tests.integration.processes import Process, until


def folder_of(hospital):
    return PersonalisedFolder(hospital.agent.state.personalised)


def uploads(hospital):
    """A restarted agent announces its vector again, and learns that it has arrived."""
    return [entry for entry in hospital.agent.state.ledger.entries() if entry.what != EntryKind.ANNOUNCEMENT]


@pytest.fixture
def fits(monkeypatch):
    """The files that each fit has read."""
    files = []
    fit = personalisation.fit_personalised_model

    def record(release, base, own_model, training, test, run):
        files.append([image.path for image in training.records + test.records])
        return fit(release, base, own_model, training, test, run)

    monkeypatch.setattr(personalisation, "fit_personalised_model", record)
    return files


def test_served_model_survives_an_objection_follows_releases_and_ends_with_a_withdrawal(
    members, consenting, take_turns, fits, authority, tmp_path, caplog, request
):
    issue_hospital(authority, "east")
    north, south = members
    folder = folder_of(north)
    settings = north.agent.settings.model_dump(include={"aggregator", "state", "tls"})
    write_toml(tmp_path / "agent.toml", settings)
    options = ["--config=agent.toml", "--listen=127.0.0.1:0", "--max-stale-days=1", "--web"]
    server = Process(["serve", folder.current, *options], tmp_path / "server.log")
    request.addfinalizer(server.clear)
    address = server.wait_for("listening on ")

    def answering():
        image = Request(f"{address}/api/v1/predict", north.files[1].read_bytes(), {"Content-Type": "image/png"})
        with suppress(HTTPError), urlopen(image) as response:
            return json.load(response)["model"]["version"]
        return ""

    sent = uploads(north)
    north.run_once()
    first = until(answering, "a model", process=server, interval=0.2)
    assert (first, is_personalised(first), uploads(north)) == (folder.served, True, sent)
    server.wait_for(f"small: {first} is served")
    with urlopen(address) as page:
        assert b"reveals who was a patient" in page.read()

    for path in (folder.root, folder.current):
        predict = ["predict", path, north.files[1], f"--signer={north.agent.state.signer_certificate}"]
        assert first in Process(predict, tmp_path / "predict.log").succeed()

    objectors = fits[0][0], fits[0][-1]
    north.write_manifest(*objectors)
    north.run_once()
    assert (answering(), len(fits), MODEL_IN_USE in caplog.text) == (first, 1, True)

    release = take_turns(consenting("west"), consenting("east"), south, north, rounds=4)
    assert (release_of(folder.served), is_personalised(folder.served)) == (release, True)
    assert release != release_of(first)
    assert all({*objectors}.isdisjoint(files) for files in fits[1:])
    until(lambda: answering() == folder.served, "the successor", process=server, interval=0.2)

    before_revocation = shutil.copytree(folder.root, tmp_path / "copy", symlinks=True)
    south.agent.client.withdraw("")  # north's agent is off
    until(lambda: not (answering() or folder.releases()), "the revocation", process=server, interval=0.2)

    # A server that was off meanwhile never loads the revoked model.
    late = Process(["serve", before_revocation, "--signer=copy/signer.crt", *options], tmp_path / "late.log")
    request.addfinalizer(late.clear)
    late.wait_for("listening on ")
    late.wait_for("its release is revoked")
    assert " is served" not in late.output


def test_air_gapped_agent_gets_a_model_and_erases_it_even_without_its_images(members, make_a_trip):
    north, south = members
    make_a_trip()
    make_a_trip()
    assert is_personalised(folder_of(north).served)

    south.agent.client.withdraw("")
    shutil.rmtree(north.folder)
    with pytest.raises(DataVectorError):
        make_a_trip()
    assert not folder_of(north).releases()


@pytest.mark.parametrize("has_images", [True, False])
def test_air_gapped_agent_warns_once_of_a_revoked_release_that_was_fetched(
    members, make_a_trip, receiver, tmp_path, caplog, has_images
):
    north, south = members
    north.configure(personalised_model=False)
    make_a_trip()
    fetched = tmp_path / "fetched"
    write_json(fetched / DESCRIPTION_FILE, {"version": receiver.release().name})
    write_json(north.agent.state.releases, [str(fetched)])
    if not has_images:
        shutil.rmtree(north.folder)
    outcome = nullcontext if has_images else partial(pytest.raises, DataVectorError)
    with outcome():
        make_a_trip()
    south.agent.client.withdraw("")
    with outcome():
        make_a_trip()
    assert caplog.text.count(f"STOP USING {fetched}") == 1


def test_evaluator_gets_a_model_and_leaves_those_of_the_others_as_they_are(members, consenting, take_turns):
    north, south = members
    north.run_once()
    first = folder_of(north).served
    west = consenting("west")
    west.configure(personalised_model=True, training=Training(enabled=False, device="cpu"))
    take_turns(west, north, rounds=2)
    origin = read_description(folder_of(west).current)["personalised"]
    assert origin == {"release": release_of(first), "vector": "", "scores": "no_network", "detector": "local"}
    assert (folder_of(north).served, folder_of(north).releases()) == (first, {release_of(first)})

    south.agent.client.withdraw("")
    shutil.rmtree(north.folder)  # an agent without its images still polls
    north.restart()
    for hospital in (north, west):
        hospital.run(2)
        assert (folder_of(hospital).releases(), hospital.agent.state.personalised_outputs.exists()) == (set(), False)


@pytest.mark.parametrize(("task", "lacks_class"), [("multiclass", False), ("multilabel", False), ("multiclass", True)])
def test_agents_page_the_models_report_and_evaluate_have_the_same_table(
    members, consenting, take_turns, tmp_path, task, lacks_class
):
    hospital, _ = members
    if lacks_class:
        hospital = consenting("west")
        shutil.rmtree(hospital.folder)
        draw_images(hospital.folder, seed=ord("w"), images=80)  # enough for a detector, which the odds factor needs
        shutil.rmtree(hospital.folder / CLASSES[0])
        hospital.write_manifest()
        take_turns(hospital, rounds=2)
    state = hospital.agent.state
    fetch_release(hospital.agent.settings, tmp_path / "release", partial(verify_download, ca=None))

    def evaluated(model):
        page = tmp_path / f"{model.name}.html"
        evaluate(model, hospital.agent.settings, by=[], use_all=False, page=page, ca=None)
        return page

    def tables(*pages):
        """Return the distinct first tables, with every model's errors, AUROC and refusals."""
        table = (
            r"Serve the personalised model.*?(errors, of .*? your own model .*? the personalised model .*?) An error"
        )
        return {re.search(table, text_of(page.read_text(encoding="utf-8")))[1] for page in pages}

    (preview,) = tables(state.page, evaluated(tmp_path / "release"))
    hospital.configure(personalised_model=True)
    hospital.run_once()
    current = folder_of(hospital).current
    description = read_description(current)
    assert (description["personalised"]["scores"], "multilabel" in description) == ("mean", task == "multilabel")
    assert [*description.get("oddsFactors", ())] == [*CLASSES[:lacks_class]]
    (built,) = tables(state.page, current / REPORT_FILE, evaluated(tmp_path / "release"), evaluated(current))
    assert (preview.endswith("not known yet"), built.endswith("not known yet")) == (True, False)


def test_personalised_model_is_marked_as_interim_only_while_its_release_is(consenting, receiver):
    skip_retraining(receiver)
    north, south = consenting("north"), consenting("south")
    north.configure(personalised_model=True)
    marks = []
    for _ in range(3):
        north.run_once()
        if is_personalised(folder_of(north).served):
            marks.append(is_interim(read_description(folder_of(north).current)))
        south.run_once()
        receiver.reconcile() if marks else receiver.release()
    assert marks == [True, False]


def test_release_itself_returns_without_the_setting_without_independence_and_after_a_withdrawal(members, caplog):
    north, _ = members
    state = north.agent.state
    changes = {
        "personalised_model is off": lambda: north.configure(personalised_model=False),
        "may have been trained on": lambda: note(state, whole=False),
        "this hospital has withdrawn": lambda: state.ledger.decide(EntryKind.WITHDRAWAL, ""),
    }
    for reason, change in changes.items():
        note(state, whole=True)
        north.configure(personalised_model=True)
        north.run(1)
        version = folder_of(north).served
        assert read_description(state.personalised / version)["personalised"]["vector"] == read_history(state).delivered
        change()
        north.agent.withdrawal_replay.replay_if_due = lambda _: False  # the release stays, as if it lacked the vector
        north.run(2)
        assert (folder_of(north).served, (state.personalised / version).exists()) == (release_of(version), False)
        assert reason in caplog.text


def test_objection_during_a_fit_discards_it_and_a_revocation_prevents_the_switch(members, fits, monkeypatch):
    north, south = members
    fit = personalisation.fit_personalised_model
    events = [lambda: south.agent.client.withdraw(""), lambda: north.write_manifest(fits[0][-1])]

    def fit_and_interfere(*arguments):
        model = fit(*arguments)
        events.pop()()
        return model

    monkeypatch.setattr(personalisation, "fit_personalised_model", fit_and_interfere)
    north.run_once()
    assert (fits[1], folder_of(north).served) == (fits[0][:-1], "")
