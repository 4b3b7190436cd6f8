"""Asks this node's controllers about declarations that are not stored yet."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from ....bus.rpc.client import Client
from ....controllers.runtime.interface import call_controller
from ....controllers.schema.classes import ClassDescription
from ....controllers.schema.key_notation import UNIT_CLASS, key_text
from ....errors import CoveyError, Failed, Gone
from ...interfaces.resources import DeclaredChange
from ..model.declaration import Declaration, Target, interpret
from .reports import MAX_NODE_DIFF_LINES

TIMEOUT_SECONDS = 10.0
READ_SECONDS = 3.0

READABLE_CLASSES = {"File": "file", "Service": "service"}
"""These controllers do not discover all that exists, but can read any key."""


async def read_unlisted(bus: Client, cls: ClassDescription | None, targets: Mapping[str, Target]) -> dict[str, Any]:
    """Return the attributes of each target, or None if it does not exist. They are empty if they cannot be read."""
    if cls is None or READABLE_CLASSES.get(cls.name) != cls.controller:
        return {}
    controller = call_controller(bus, service=f"controller.{cls.controller}")
    found: dict[str, Any] = {name: {} for name in targets}
    with suppress(TimeoutError):
        async with asyncio.timeout(READ_SECONDS):
            for name, target in targets.items():
                try:
                    found[name] = (
                        await controller.read(cls=cls.name, key=target.key, stored=_unset(cls) | target.values)
                    ).attributes
                except CoveyError as error:
                    found[name] = None if isinstance(error, Gone) else {}
    return found


async def is_unremovable(bus: Client, description: ClassDescription | None) -> bool:
    """Return whether `--undefine` could never succeed for a class. It does not try for a unit, which stays as it is."""
    if description is None or description.name == UNIT_CLASS:
        return False
    controller = call_controller(bus, service=f"controller.{description.controller}", timeout=READ_SECONDS)
    with suppress(CoveyError):
        return not await controller.can_undefine(cls=description.name)
    return False


async def preview_template(bus: Client, cls: ClassDescription, name: str, declaration: Declaration) -> DeclaredChange:
    """Return a row with the diff from this host's file to what a template renders, or with why that fails."""
    controller = call_controller(bus, service=f"controller.{cls.controller}", timeout=TIMEOUT_SECONDS)
    target = interpret(cls, declaration.values)
    row = DeclaredChange(name, cls.name, key_text(target.key), "set", "")
    try:
        diff = await controller.action(cls=cls.name, key=target.key, name="Diff", stored=_unset(cls) | target.values)
    except CoveyError as error:
        return replace(row, note=f"will fail: {error.message}") if isinstance(error, Failed) else row
    lines = diff.result["Diff"].removesuffix("\n").split("\n")
    lines = lines[2:] or lines  # The first two name the file, unless there is only a note.
    shown = lines[:MAX_NODE_DIFF_LINES] + ["…"] * (len(lines) > MAX_NODE_DIFF_LINES)
    return replace(row, diffs={"Template": shown}) if any(shown) else row


def _unset(cls: ClassDescription) -> dict[str, Any]:
    """The controller remembers what was last set, such as `Type: absent`, which must not mix with a target's values."""
    return {attribute.name: None for attribute in cls.attributes if attribute.writable and attribute.optional}
