"""Gives a new entry the SELinux label that the policy has for its path.

The kernel derives a label from the directory and the name at the creation, and a rename keeps it. An entry that is
created under a temporary name would therefore miss every rule for its real name.
"""

import ctypes
import errno
import logging
import os
from pathlib import Path

log = logging.getLogger(__name__)

_ENFORCE_FILE = Path("/sys/fs/selinux/enforce")
"""It exists if SELinux is enabled, also in permissive mode."""

_SELABEL_CTX_FILE = 0


def set_default_label(entry: Path, final_path: Path) -> None:
    """Label `entry` as `restorecon` would at `final_path`. If that is refused, it keeps the label of its creation."""
    if not _ENFORCE_FILE.exists():
        return
    try:
        if label := _find_default_label(final_path, entry.stat().st_mode):
            os.setxattr(entry, "security.selinux", label + b"\0")
    except OSError as error:
        if error.errno != errno.ENOTSUP:  # Such a file system has one label for all its files.
            log.warning("cannot give %s its default SELinux label: %s", final_path, error)


def _find_default_label(path: Path, mode: int) -> bytes | None:
    """Read the policy anew, since an earlier declaration may have added a rule. Raises OSError."""
    library = ctypes.CDLL("libselinux.so.1", use_errno=True)
    library.selabel_open.restype = ctypes.c_void_p
    rules = ctypes.c_void_p(library.selabel_open(_SELABEL_CTX_FILE, None, 0))
    if not rules:
        raise OSError(ctypes.get_errno(), "the policy's file contexts cannot be read")
    label = ctypes.c_char_p()
    try:
        library.selabel_lookup_raw(rules, ctypes.byref(label), bytes(path), mode)
        return label.value  # It stays None if the policy has no label for the path.
    finally:
        library.freecon(label)
        library.selabel_close(rules)
