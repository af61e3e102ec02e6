"""Keeps the verdict on the agent's page true, while the release's personalised model is built, deleted or revoked.

The page is written once, at the release's evaluation. Its header has the verdict and the first table, as does that of
a personalised model's report. Only the header is replaced, so no image is needed.
"""

import re
from contextlib import suppress

from agent.releases.personalised_folder import PersonalisedFolder
from agent.releases.revoked_versions import is_revoked
from agent.state_folder import StateFolder
from datavector.personalisation.advice import REVOKED, Verdict
from datavector.release import CURRENT_LINK, REPORT_FILE
from datavector.release.personalised import PERSONALISED_FOLDER, is_personalised, release_of

_HEADER = re.compile(r"<h1>(?P<version>[\w.-]+)</h1>(?P<content>.*?)</header>", re.DOTALL)
_BOX = '<div class="box {}"><strong>{}</strong><p>{}</p></div>'
_REPORT = f"{PERSONALISED_FOLDER}/{CURRENT_LINK}/{REPORT_FILE}"
_LINK = f"""<p>See also <a href="{_REPORT}">the personalised model's report</a>.</p>"""
DELETED = Verdict("warn", "The personalised model is deleted", "For advice on the release, run datavector evaluate.")


def version_on_page(state: StateFolder) -> set[str]:
    """Return the release that the page is about, if there is a page."""
    with suppress(OSError, ValueError):
        return {version for version, _ in _HEADER.findall(state.page.read_text(encoding="utf-8"))}
    return set()


def update_page_header(state: StateFolder) -> None:
    """Write in place, so that a page which another process has just deleted or replaced cannot come back."""
    with suppress(OSError, ValueError), state.page.open("r+", encoding="utf-8") as file:
        page = file.read()
        header = _HEADER.search(page)
        if header and (content := _choose_content(state, *header.groups())) != header["content"]:
            file.seek(0)
            file.write(page[: header.start("content")] + content + page[header.end("content") :])
            file.truncate()


def _choose_content(state: StateFolder, version: str, content: str) -> str:
    if is_revoked(state, version):
        return _BOX.format(*REVOKED)
    served = PersonalisedFolder(state.personalised).served
    if is_personalised(served) and release_of(served) == version:
        report = _HEADER.search((state.root / _REPORT).read_text(encoding="utf-8"))
        return report["content"].replace("</div>", f"</div>{_LINK}", 1) if report else content
    return _BOX.format(*DELETED) if _LINK in content else content
