"""Counts the images that become excluded, or become usable, when a setting such as `data.consent` changes.

The preflight checks show these counts before the agent acts on the new settings.
"""

from __future__ import annotations

from agent.consent.errors import ConsentUnknown
from agent.consent.review import read_index
from agent.consent.roster import Roster
from agent.settings import AgentSettings, Data
from agent.state_folder import StateFolder
from datavector.data import ImageRef
from datavector.data.image_identity import KnownFiles
from datavector.labels import Classes
from datavector.utils.console import format_count, format_list
from datavector.utils.names import normalize_name

ROW_SETTINGS = ("consent", "select", "columns", "labels", "ignore_columns", "ignore_sheets")


def describe_changed_settings(settings: AgentSettings, classes: Classes) -> str:
    """Return a sentence that says how many images the changed data settings exclude, and how many they add.

    Return "" if no such setting has changed. To get the counts, the current data are indexed twice: with the settings
    of the last consent check, and with the current settings.
    """
    data = settings.require_data()
    state = StateFolder(settings.state)
    stored = Roster.read(state).data
    kept = {name: value for name, value in stored.items() if name in ROW_SETTINGS}
    earlier_data = Data(path=data.path, **kept)
    earlier = {name: getattr(earlier_data, name) for name in ROW_SETTINGS}
    changed = [f"data.{name}" for name in ROW_SETTINGS if earlier[name] != getattr(data, name)]
    if not (stored and changed):
        return ""

    def list_images(source: Data) -> set[ImageRef]:
        return {*read_index(state, source, classes, is_guest=settings.privacy.as_guest).image_refs}

    subject = f"the change of {format_list(changed)}"
    # Nobody has to declare a column for the past: those that the earlier settings did not read were ignored.
    read_columns = {*map(normalize_name, (*earlier_data.consent, *earlier_data.select))}
    unread = [name for name in (*data.consent, *data.ignore_columns) if normalize_name(name) not in read_columns]
    earlier["ignore_columns"] = (*earlier_data.ignore_columns, *unread)
    try:
        with KnownFiles.load(state.known_files, read_only=True).serving_headers():
            before = list_images(data.model_copy(update=earlier))
            now = list_images(data)
    except ConsentUnknown:  # if the current settings are the cause, the next check says so
        return f"the effect of {subject} cannot be counted, as the data cannot be read under both settings"
    return f"{subject} excludes {format_count(len(before - now), 'image')}, and admits {len(now - before):,}"
