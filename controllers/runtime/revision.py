"""Identifies what a controller has read from files, so that a second instance can tell when it is out of date."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from pydantic import BaseModel, SecretStr

from ...plugins.tracebacks import PluginRoot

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
