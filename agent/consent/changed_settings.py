"""Counts the images that become excluded, or become usable, when a setting such as `data.consent` changes.

The preflight checks show these counts before the agent acts on the new settings.
"""

from dataclasses import replace

from agent import migrations
from agent.catalogue_file import read_catalogue
from agent.settings import AgentSettings, Data
from agent.state_folder import StateFolder
from datavector.data import ImageDataset, ImageRef
from datavector.data.image_identity import KnownFiles
from datavector.errors import DataError
from datavector.labels import Classes
from datavector.utils.console import format_count, format_list

ROW_SETTINGS = ("consent", "select", "columns", "labels", "ignore_columns", "ignore_sheets", "join_similar_ids")


def describe_changed_settings(settings: AgentSettings, classes: Classes) -> str:
    """Return a sentence that says how many images the changed data settings exclude, and how many they add.

    Return "" if no such setting has changed. To get the counts, the current data are indexed twice: with the settings
    of the last consent check, and with the current settings.
    """
    data = settings.require_data()
    state = StateFolder(settings.state)
    roster = read_catalogue(state).roster
    if "path" not in roster.data:
        return ""
    earlier = {name: getattr(migrations.upgrade_settings(roster.data), name) for name in ROW_SETTINGS}
    now = data.model_dump(mode="json", exclude_defaults=True)
    names = (*migrations.find_removed_settings(roster.data), *ROW_SETTINGS)
    changed = [f"data.{name}" for name in names if roster.data.get(name) != now.get(name)]
    if not changed:
        return ""

    def list_images(source: Data, files: KnownFiles) -> set[ImageRef]:
        options = replace(source.manifest_options(classes), digest_files=files.digest_files, allows_unread_consent=True)
        return {*ImageDataset.read(source.path, options).image_refs}

    subject = f"the change of {format_list(changed)}"
    files = KnownFiles.load(state.known_files, read_only=True)
    try:
        with files.serving_headers():
            before = list_images(data.model_copy(update=earlier), files)
            after = list_images(data, files)
    except DataError, OSError:  # if the current settings are the cause, the next check says so
        return f"the effect of {subject} cannot be counted, as the data cannot be read under both settings"
    return f"{subject} excludes {format_count(len(before - after), 'image')}, and admits {len(after - before):,}"
