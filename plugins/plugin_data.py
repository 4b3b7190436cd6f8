"""The directory in which a plugin keeps its files. A state directory is open, because it leads to the sockets."""

import stat
from pathlib import Path

from covey.config.atomic_files import sync_directory

PLUGIN_DATA_DIRECTORY = "plugin-data"
"""The directory in a state directory that has one directory for each plugin."""


def make_data_directory(state_dir: str, plugin: str) -> Path:
    """Return a plugin's directory, after creating it if necessary. Only the daemon's user can enter it."""
    parent = Path(state_dir, PLUGIN_DATA_DIRECTORY).absolute()
    directory = parent / plugin
    for each in (parent, directory):
        if not each.is_dir():
            each.mkdir(stat.S_IRWXU, exist_ok=True)
            sync_directory(each.parent)
    if parent.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO):  # A user has created it, to put files there.
        parent.chmod(stat.S_IRWXU)
    return directory
