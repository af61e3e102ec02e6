"""The verdicts of the agent's page and of `evaluate` follow the state folder. A withdrawal leaves no image there."""

import re
import shutil
from contextlib import suppress

import pytest

from agent.evaluation.evaluate import evaluate
from agent.releases.download import verify_download
from agent.releases.fetch import fetch_release
from agent.releases.page_header import DELETED
from agent.releases.revocation import end_models
from agent.releases.revoked_versions import is_revoked
from agent.settings import Training
from agent.state_folder import AGENT, StateFolder
from agent.withdrawal import rejoin, withdraw
from datavector.errors import AlreadyWithdrawn
from datavector.personalisation.advice import PREVIEW, REVOKED
from datavector.release import REPORT_FILE
from tests.datavector.release.pages.page_checks import text_of

ROLES = {
    "trainer": {},
    "evaluator": {"training": Training(enabled=False, device="cpu")},
}


def claim(hospital):
    """Mark the state folder, as the command `agent` does."""
    (hospital.agent.state.root / f".datavector-{AGENT}").touch()
    return hospital.agent.state


def fetch(hospital, folder):
    fetch_release(hospital.agent.settings, folder, lambda release: verify_download(release, None))
    return folder


def header_of(page):
    """Return the text of the verdict and of the first table."""
    return text_of(re.search(r"(?s)</h1>(.*?)</header>", page.read_text(encoding="utf-8"))[1])


def run_evaluate(hospital, model, page):
    return evaluate(model, hospital.agent.settings, by=[], use_all=False, page=page, ca=None)


def test_built_model_takes_the_place_of_the_preview_until_it_is_erased(members, tmp_path, capsys):
    north, _ = members
    state = claim(north)
    model = fetch(north, tmp_path / "model")
    page = tmp_path / "page.html"
    assert PREVIEW in header_of(state.page)
    assert PREVIEW in run_evaluate(north, model, page).verdict().text
    _, body = state.page.read_text(encoding="utf-8").split("</header>")

    north.run_once()
    report = (state.personalised / "current" / REPORT_FILE).resolve()
    verdict = run_evaluate(north, model, page).verdict()
    for opening in map(header_of, (state.page, page, report)):
        assert (opening.startswith(f"{verdict.title} {verdict.text}".strip()), PREVIEW in opening) == (True, False)
    link = re.search(r'<a href="(.*?)"', state.page.read_text(encoding="utf-8"))[1]
    assert (state.root / link).resolve() == report
    assert report.as_uri() in page.read_text(encoding="utf-8")
    assert str(report) in "".join(capsys.readouterr().out.split())

    north.configure(personalised_model=False)
    north.run_once()
    assert header_of(state.page) == f"{DELETED.title} {DELETED.text}"
    assert (state.page.read_text(encoding="utf-8").endswith(body), state.page.stat().st_mode & 0o777) == (True, 0o600)
    assert PREVIEW in run_evaluate(north, model, page).verdict().text


def test_revoked_release_and_a_copy_of_its_personalised_model_are_not_advised(members, tmp_path):
    north, south = members
    state = claim(north)
    north.run_once()
    models = fetch(north, tmp_path / "model"), shutil.copytree(state.personalised / "current", tmp_path / "copy")
    south.agent.client.withdraw("")
    north.run(2)
    assert header_of(state.page) == f"{REVOKED.title} {REVOKED.text}"
    assert [run_evaluate(north, model, tmp_path / "page.html").verdict() for model in models] == [REVOKED, REVOKED]


def test_evaluator_without_any_model_learns_that_the_release_of_its_page_is_revoked(members, consenting):
    west = consenting("west")
    west.configure(**ROLES["evaluator"])
    state = claim(west)
    west.run_once()
    assert header_of(state.page).startswith("Serve the")
    members[1].agent.client.withdraw("")
    west.run_once()
    assert header_of(state.page).startswith(REVOKED.title)


def test_release_that_the_aggregator_serves_again_is_no_longer_revoked(members, receiver, tmp_path):
    state = claim(members[0])
    version = receiver.release().name
    end_models(state, [version])
    assert is_revoked(state, version)
    fetch(members[0], tmp_path / "model")
    assert not is_revoked(state, version)


def test_revocation_leaves_a_folder_empty_that_no_agent_has_claimed(tmp_path):
    end_models(StateFolder(tmp_path), ["small-0123456789"], tmp_path / "model")
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize("role", ROLES)
def test_withdrawal_leaves_no_decoded_image_and_no_report(members, consenting, role):
    west = consenting("west")
    west.configure(**ROLES[role])
    state = claim(west)
    west.run(1)

    def copies():
        return {
            path.name for path in (state.images, state.baselines, *state.root.glob("evaluation.*")) if path.exists()
        }

    before = copies()
    assert {"images", "baselines", "evaluation.html"} <= before
    withdraw(west.agent.settings, base_digest=f"sha256:{64 * '0'}", reason="")
    assert copies() == before, "that was another base model"

    withdraw(west.agent.settings, base_digest="", reason="")
    assert not copies()
    west.run(2)
    with suppress(AlreadyWithdrawn):
        west.run_once()
    assert not copies(), "neither a running agent nor a new one decodes them again"

    rejoin(west.agent.settings, base_digest=members[0].agent.state.read_announcement().base_digest)
    state.images.mkdir()
    end_models(state)
    assert copies() == {"images"}, "the base model in use is no longer withdrawn"
