"""Node keys and the key file. A key is 32 bytes, written as 64 hex digits.

A missing or invalid file is an error and is never regenerated, because peers identify the node by its key. The file is
opened once without following links, so it cannot be swapped between the checks and the read.
"""

from __future__ import annotations

import os
import re
import shlex
import stat
from dataclasses import dataclass, field
from pathlib import Path

from ...config.atomic_files import write_atomic
from ...config.file_modes import is_exposed, shared_with_own_group
from ...errors import (
    CoveyError,
    KeyExists,
    KeyFileError,
    KeyMalformed,
    KeyMismatch,
    KeyMissing,
    KeyMode,
    KeyOwner,
    KeySymlink,
    KeyUnreadable,
)

LONGEST_FILE = 4096
"""Bytes of a key file that are read; a real one has about 250."""

_KEY = re.compile(r"[0-9a-f]{64}\Z")
_LINE = re.compile(r"(public|secret): *([0-9a-f]{64}) *\Z")
_HEAD = "# The key pair of a covey node. Anyone with the secret key can act as that node. Keep it at mode 0600.\n"


@dataclass(frozen=True, slots=True)
class Keys:
    """A CURVE key pair, both in hex. The secret one is not shown when a pair is printed or logged."""

    public: str
    secret: str = field(repr=False)

    @classmethod
    def make(cls) -> Keys:
        """Make a new pair from the system's randomness."""
        import zmq
        from zmq.utils import z85

        public, secret = zmq.curve_keypair()
        return cls(z85.decode(public).hex(), z85.decode(secret).hex())


def is_key(text: str) -> bool:
    """Say whether text is a key as covey writes them: 64 characters of hex, lowercase."""
    return _KEY.match(text) is not None


# --- the key file ---------------------------------------------------------------------------------------------------


def make_keys(path: str | os.PathLike[str]) -> Keys:
    """Make a key pair and write it to a new file, durably; raises KeyExists, KeyFileError."""
    keys = Keys.make()
    text = f"{_HEAD}public: {keys.public}\nsecret: {keys.secret}\n"
    try:
        write_atomic(Path(path), text.encode(), mode=0o600, replace=False)
    except FileExistsError:
        hint = "a key is never overwritten; move the old one away first"
        raise KeyExists(f"{os.fspath(path)} exists", hint) from None
    except OSError as why:
        raise KeyFileError(f"{os.fspath(path)} cannot be written: {why.strerror}") from None
    return keys


def load_keys(path: str | os.PathLike[str]) -> Keys:
    """Return the key pair of a file; raises the KeyFileError that says what is wrong with it and what to do."""
    name = os.fspath(path)
    keys = _parsed(name, _read(name))
    if _public_of(keys.secret) != keys.public:
        message = f"{name}: the public key does not match the secret key"
        raise KeyMismatch(message, "restore the original file")
    return keys


def key_file_problem(path: str | os.PathLike[str]) -> CoveyError | None:
    """Return what `load_keys` would raise; None when the file can be used."""
    try:
        load_keys(path)
    except CoveyError as problem:
        return problem
    return None


def _read(name: str) -> str:
    try:
        # O_NONBLOCK: opening a pipe of that name must not wait for somebody to write into it
        handle = os.open(name, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
    except FileNotFoundError:
        hint = "restore it from a backup; for a node in no cluster, `covey node init FILE` creates a new one"
        raise KeyMissing(f"there is no key file {name}", hint) from None
    except OSError as why:
        if Path(name).is_symlink():
            raise KeySymlink(f"{name} is a symbolic link", "use the path of its target") from None
        hint = "start as the user who owns it" if isinstance(why, PermissionError) else ""
        raise KeyUnreadable(f"{name} cannot be read: {why.strerror}", hint) from None
    try:
        about = os.fstat(handle)
        if not stat.S_ISREG(about.st_mode):
            raise KeyUnreadable(f"{name} is not a file", "use the file that `covey node init` created")
        if about.st_uid != os.geteuid() and not shared_with_own_group(about):
            message = f"{name} belongs to user {about.st_uid}, the daemon runs as user {os.geteuid()}"
            raise KeyOwner(message, f"chown {os.geteuid()} {shlex.quote(name)}")
        mode = stat.S_IMODE(about.st_mode)
        if mode & 0o7100 or is_exposed(about):
            message = f"{name} has mode {mode:04o}; it must be 0600, or 0440 for the daemon's group"
            raise KeyMode(message, f"chmod 600 {shlex.quote(name)}; if others could have read it, make a new key")
        data = os.read(handle, LONGEST_FILE + 1)
    except OSError as why:
        raise KeyUnreadable(f"{name} cannot be read: {why.strerror}") from None
    finally:
        os.close(handle)
    if len(data) > LONGEST_FILE:
        raise KeyMalformed(f"{name} is too long for a key file", "use the file that `covey node init` created")
    return data.decode("ascii", "replace")


def _parsed(name: str, text: str) -> Keys:
    found: dict[str, str] = {}
    for number, line in enumerate(text.splitlines(), 1):
        if not line.strip() or line.startswith("#"):
            continue
        match = _LINE.match(line)
        if match is None or match[1] in found:
            # the line itself is not shown: it may hold a secret
            message = f"{name}, line {number}: neither `public:` nor `secret:` with 64 characters of hex, each once"
            raise KeyMalformed(message, "restore the original file")
        found[match[1]] = match[2]
    missing = {"public", "secret"} - set(found)
    if missing:
        raise KeyMalformed(f"{name} has no line `{min(missing)}:`", "restore the original file")
    return Keys(found["public"], found["secret"])


def _public_of(secret: str) -> str:
    import zmq
    from zmq.utils import z85

    return bytes(z85.decode(zmq.curve_public(z85.encode(bytes.fromhex(secret))))).hex()
