"""The state directory that commands, programs and node files use if they name none."""

import os

SYSTEM_STATE_DIR = "/var/lib/covey"
USER_STATE_DIR = "~/.local/state/covey"


def default_state_dir() -> str:
    """Return the system's directory, unless it does not exist and this user may not create it.

    The choice never depends on which daemon is running, so that stopping one does not redirect commands to another.
    """
    parent = os.path.dirname(SYSTEM_STATE_DIR)  # noqa: PTH120
    if os.path.lexists(SYSTEM_STATE_DIR) or os.access(parent, os.W_OK):
        return SYSTEM_STATE_DIR
    return USER_STATE_DIR
