"""Node keys and the key file. A key is 32 bytes, written as 64 hex digits.

A missing or invalid file is an error and is never regenerated, because peers identify the node by its key. The file is
opened once without following links, so it cannot be swapped between the checks and the read.
"""

import os
import re
import shlex
import stat
from dataclasses import dataclass, field
from pathlib import Path

from covey.config.atomic_files import write_atomic
from covey.config.secrets.file_modes import daemon_user, is_exposed, read_only_mount_hint, shared_with_own_group
from covey.errors import (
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

MAX_KEY_FILE_BYTES = 4096
"""Bytes of a key file that are read; a real one has about 250."""

_KEY = re.compile(r"[0-9a-f]{64}\Z")
_LINE = re.compile(r"(public|secret): *([0-9a-f]{64}) *\Z")
_FILE_HEADER = (
    "# The key pair of a covey node. Anyone with the secret key can act as that node. Keep it at mode 0600.\n"
)


@dataclass(frozen=True, slots=True)
class Keys:
    """A CURVE key pair, both in hex. The secret one is not shown when a pair is printed or logged."""

    public: str
    secret: str = field(repr=False)

    @classmethod
    def make(cls) -> Keys:
        """Generate a new pair from the system's random source."""
        import zmq
        from zmq.utils import z85

        public, secret = zmq.curve_keypair()
        return cls(z85.decode(public).hex(), z85.decode(secret).hex())


def is_key(text: str) -> bool:
    """Whether text is a key as covey writes them: 64 lowercase hex digits."""
    return _KEY.match(text) is not None


# --- the key file ---------------------------------------------------------------------------------------------------


def make_keys(path: str | os.PathLike[str]) -> Keys:
    """Make a key pair and write it to a new file, durably; raises KeyExists, KeyFileError."""
    keys = Keys.make()
    text = f"{_FILE_HEADER}public: {keys.public}\nsecret: {keys.secret}\n"
    try:
        write_atomic(Path(path), text.encode(), mode=0o600, replace=False)
    except FileExistsError:
        hint = "a key is never overwritten; move the old one away first"
        raise KeyExists(f"{os.fspath(path)} exists", hint) from None
    except OSError as error:
        raise KeyFileError(f"{os.fspath(path)} cannot be written: {error.strerror}") from None
    return keys


def load_keys(path: str | os.PathLike[str]) -> Keys:
    """Return the key pair in a file; raises a KeyFileError that names the fault and the remedy."""
    name = os.fspath(path)
    keys = _parse_key_file(name, _read_key_file(name))
    if _derive_public_key(keys.secret) != keys.public:
        message = f"{name}: the public key does not match the secret key"
        raise KeyMismatch(message, "restore the original file")
    return keys


def key_file_problem(path: str | os.PathLike[str]) -> CoveyError | None:
    """Return the error that `load_keys` would raise, or None if the file is usable."""
    try:
        load_keys(path)
    except CoveyError as error:
        return error
    return None


def _read_key_file(name: str) -> str:
    """Return the text of a key file, after checking its type, owner, mode and size."""
    try:
        # O_NONBLOCK keeps the call from blocking if the path is a named pipe.
        descriptor = os.open(name, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
    except FileNotFoundError:
        hint = "restore it from a backup; for a node in no cluster, `covey node init FILE` creates a new one"
        raise KeyMissing(f"there is no key file {name}", hint) from None
    except OSError as error:
        if Path(name).is_symlink():
            # Only one link is followed, because the final path of a Kubernetes secret differs in each pod.
            target = Path(name).parent / Path(name).readlink()
            raise KeySymlink(f"{name} is a symbolic link", f"use the path of its target, {target}") from None
        hint = ""
        if isinstance(error, PermissionError):
            hint = read_only_mount_hint(name) or "start as the user who owns it"
        raise KeyUnreadable(f"{name} cannot be read: {error.strerror}", hint) from None
    try:
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode):
            raise KeyUnreadable(f"{name} is not a file", "use the file that `covey node init` created")
        if status.st_uid != (user := daemon_user()).uid and not shared_with_own_group(status):
            message = f"{name} belongs to user {status.st_uid}, the daemon runs as user {user.uid}"
            alternative = "" if user.uid else ", or run the daemon as its owner"
            raise KeyOwner(message, read_only_mount_hint(name) or f"chown {user.name} {shlex.quote(name)}{alternative}")
        mode = stat.S_IMODE(status.st_mode)
        if mode & (stat.S_ISUID | stat.S_ISGID | stat.S_ISVTX | stat.S_IXUSR) or is_exposed(status):
            message = f"{name} has mode {mode:04o}; it must be 0600, or 0440 for the daemon's group"
            remedy = read_only_mount_hint(name) or f"chmod 600 {shlex.quote(name)}"
            raise KeyMode(message, f"{remedy}; if others could have read it, make a new key")
        data = os.read(descriptor, MAX_KEY_FILE_BYTES + 1)
    except OSError as error:
        raise KeyUnreadable(f"{name} cannot be read: {error.strerror}") from None
    finally:
        os.close(descriptor)
    if len(data) > MAX_KEY_FILE_BYTES:
        raise KeyMalformed(f"{name} is too long for a key file", "use the file that `covey node init` created")
    return data.decode("ascii", "replace")


def _parse_key_file(name: str, text: str) -> Keys:
    fields: dict[str, str] = {}
    for number, line in enumerate(text.splitlines(), 1):
        if not line.strip() or line.startswith("#"):
            continue
        match = _LINE.match(line)
        if match is None or match[1] in fields:
            # The line itself is not shown, because it may hold a secret.
            message = f"{name}, line {number}: neither `public:` nor `secret:` with 64 characters of hex, each once"
            raise KeyMalformed(message, "restore the original file")
        fields[match[1]] = match[2]
    missing = {"public", "secret"} - set(fields)
    if missing:
        raise KeyMalformed(f"{name} has no line `{min(missing)}:`", "restore the original file")
    return Keys(fields["public"], fields["secret"])


def _derive_public_key(secret: str) -> str:
    import zmq
    from zmq.utils import z85

    return bytes(z85.decode(zmq.curve_public(z85.encode(bytes.fromhex(secret))))).hex()
