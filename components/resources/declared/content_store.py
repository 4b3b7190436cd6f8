"""Keeps each declared content once in the registry."""

from __future__ import annotations

import base64
from contextlib import suppress

from ....bus.rpc.client import Client
from ....controllers.schema.content import content_reference, is_content_reference
from ....controllers.schema.values import format_value
from ....errors import BadAttribute, CoveyError, Failed, KeyNotFound
from ...interfaces.registry import Consistency, call_registry

DATA_PREFIX = "/content/data/"
"""The bytes of each reference, in base64. Only components can write here."""


async def read_content(bus: Client, reference: str) -> bytes:
    """Return a stored content. Raises KeyNotFound, or Failed if it does not match its reference."""
    if not is_content_reference(reference):
        raise BadAttribute(f"{format_value(reference)} is not a reference to a content")
    with suppress(CoveyError):  # A content never changes, so any replica that has it will do.
        return await _read_verified(bus, reference, "stale")
    try:
        return await _read_verified(bus, reference, "linear")
    except KeyNotFound:
        raise KeyNotFound(f"the cluster does not have the content {reference}", "apply its text or source") from None


async def _read_verified(bus: Client, reference: str, consistency: Consistency) -> bytes:
    stored = await call_registry(bus).get(key=DATA_PREFIX + reference, consistency=consistency)
    with suppress(TypeError, ValueError):
        if content_reference(data := base64.b64decode(stored.value)) == reference:
            return data
    raise Failed(f"the stored content {reference} does not match its digest")
