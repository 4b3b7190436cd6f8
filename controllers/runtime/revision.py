"""Identifies the files and options with which a controller was loaded, so that others can tell when they change."""

import hashlib
import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from covey.plugins.tracebacks import PluginRoot
from pydantic import BaseModel, SecretStr

DESCRIPTION_SUFFIXES = (".yaml", ".yml")


def compute_revision(root: PluginRoot, options: object) -> str:
    """Return a digest of the plugin's code, its secrets and the description files that its options name.

    Other files in the options are left out, because they may be data that changes all the time.
    """
    digest = hashlib.blake2b(digest_size=16)
    paths = [path for own in root.own for path in (own, *sorted(own.rglob("*")))]
    paths = [path for path in paths if path.suffix in (".py", *DESCRIPTION_SUFFIXES)]
    for value in _walk_values(options):
        if isinstance(value, SecretStr):
            digest.update(value.get_secret_value().encode() + b"\0")
        elif isinstance(value, Path) and value.suffix in DESCRIPTION_SUFFIXES:
            paths.append(value)
    for path in paths:
        with suppress(OSError):
            digest.update(path.read_bytes() if path.is_file() else b"")
    return digest.hexdigest()


def digest_options(configured: Mapping[str, object]) -> str:
    """Return a digest of a controller's options as they are written, which may select its backend.

    A secret counts only by the name of its file, so its rotation is no change. Neither is a plugin's new default.
    """
    return hashlib.blake2b(json.dumps(configured, sort_keys=True, default=str).encode(), digest_size=8).hexdigest()


def _walk_values(value: object) -> Iterator[object]:
    if isinstance(value, BaseModel):
        value = dict(value)
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, list | tuple):
        for item in value:
            yield from _walk_values(item)
    else:
        yield value
