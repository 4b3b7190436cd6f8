"""The file that holds a cluster's shared secret: one secret per line, and more than one only during a rotation."""

import os
import secrets
import shlex
import stat
from collections.abc import Sequence
from pathlib import Path

from covey.errors import KeyExists, SecretFileError, WeakSecret

from .atomic_files import write_atomic
from .secrets.file_modes import is_exposed, read_obstacle, read_only_mount_hint
from .secrets.known_secrets import remember_secret

MIN_SECRET_LENGTH = 32
"""Characters in a secret: 128 bits when written as hex."""

MAX_SECRETS = 4
MAX_FILE_BYTES = 4096


def read_secrets(path: Path) -> tuple[str, ...]:
    """Return the secrets in a file, newest first. Raises SecretFileError, whose text never includes a secret."""
    lines = [line.strip() for line in _read_file(path).splitlines()]
    unique = tuple(dict.fromkeys(line for line in lines if line and not line.startswith("#")))
    hint = f"remove the file and run `covey cluster secret new {shlex.quote(str(path))}`"
    if not unique:
        raise WeakSecret(f"{path} contains no secret", hint)
    if len(unique) > MAX_SECRETS:
        raise SecretFileError(
            f"{path} contains {len(unique)} secrets, but at most {MAX_SECRETS} are allowed", "remove the oldest lines"
        )
    for secret in unique:
        if reason := weakness(secret):
            raise WeakSecret(f"the secret in {path} is too weak: {reason}", hint)
        remember_secret(secret, "option")
    return unique


def weakness(secret: str) -> str:
    """Return why a secret is evidently not random, or "". This catches accidents; it cannot measure entropy."""
    if len(secret) < MIN_SECRET_LENGTH:
        return f"it has {len(secret)} characters, and at least {MIN_SECRET_LENGTH} are required"
    if len(set(secret)) < 8 or len({secret[start : start + 4] for start in range(len(secret) - 3)}) < 24:
        return "it repeats itself"
    return ""


def create(path: Path) -> None:
    """Write a file with a new secret. Raises KeyExists or SecretFileError."""
    _write_file(path, [secrets.token_hex(32)], replace=False)


def rotate(path: Path) -> int:
    """Put a new secret in front of the existing ones, and return how many there are. Raises SecretFileError."""
    old = read_secrets(path)
    if len(old) >= MAX_SECRETS:
        hint = f"finish the rotation with `covey cluster secret retire {shlex.quote(str(path))}`"
        raise SecretFileError(f"{path} already contains {len(old)} secrets", hint)
    _write_file(path, [secrets.token_hex(32), *old], replace=True)
    return len(old) + 1


def retire(path: Path) -> int:
    """Keep only the newest secret, and return how many were removed. Raises SecretFileError."""
    newest, *old = read_secrets(path)
    if old:
        _write_file(path, [newest], replace=True)
    return len(old)


def _read_file(path: Path) -> str:
    quoted = shlex.quote(str(path))
    try:
        status = path.stat()
        if not stat.S_ISREG(status.st_mode):
            raise SecretFileError(f"{path} is not a file")
        if is_exposed(status):
            message = f"{path} has mode {stat.S_IMODE(status.st_mode):04o}, so others can read or change the secret"
            raise SecretFileError(message, read_only_mount_hint(path) or f"chmod 600 {quoted}")
        if obstacle := read_obstacle(path, status):
            raise SecretFileError(*obstacle)
        with path.open("rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
        if len(data) > MAX_FILE_BYTES:
            raise SecretFileError(f"{path} is larger than {MAX_FILE_BYTES} bytes, so it is not a secret file")
        return data.decode("utf-8-sig")
    except FileNotFoundError:
        hint = f"copy it from another node, or for a new cluster run `covey cluster secret new {quoted}`"
        raise SecretFileError(f"there is no secret file {path}", hint) from None
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", None) or "it is not UTF-8 text"
        hint = read_only_mount_hint(path) if isinstance(error, PermissionError) else ""
        raise SecretFileError(f"{path} cannot be read: {reason}", hint) from None


def _write_file(path: Path, lines: Sequence[str], *, replace: bool) -> None:
    """Write atomically with mode 0600, because a running node may read the file at any time."""
    target = path.resolve() if replace else path.absolute()
    try:
        status = target.stat() if replace else None
        owner = (status.st_uid, status.st_gid) if status and status.st_uid != os.geteuid() else None
        write_atomic(target, "".join(f"{line}\n" for line in lines).encode(), mode=0o600, owner=owner, replace=replace)
    except FileExistsError:
        hint = f"it is never overwritten; to change it, run `covey cluster secret rotate {shlex.quote(str(path))}`"
        raise KeyExists(f"{path} exists", hint) from None
    except OSError as error:
        raise SecretFileError(f"{path} cannot be written: {error.strerror}") from None
