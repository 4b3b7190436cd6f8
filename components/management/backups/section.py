"""The `backups` section of `covey cluster apply`."""

import asyncio
from pathlib import Path
from typing import Annotated, Any

import covey
import msgspec
from covey.config.fields.quantities import format_seconds
from covey.config.fields.setting_marks import PUBLIC
from covey.config.fields.strict_model import StrictModel
from covey.config.loading.error_messages import validation_error
from covey.config.loading.findings import quoted
from pydantic import AfterValidator, Field

from . import SCHEDULES_PREFIX
from .files import call_detached, check_directory
from .interface import Schedule

MAX_SCHEDULES = 8
MAX_KEEP = 1000
MAX_DIRECTORY_BYTES = 1024

CHECK_TIMEOUT_SECONDS = 3.0
"""Seconds to wait for a file system that does not respond."""


def _validate_directory(text: str) -> str:
    if not text.isprintable() or len(text.encode()) > MAX_DIRECTORY_BYTES:
        raise validation_error("bad_value", f"a directory must be printable text of up to {MAX_DIRECTORY_BYTES} bytes")
    if not text.startswith("/") or ".." in Path(text).parts:
        message = f"{quoted(text)} is not an absolute path without '..'"
        raise validation_error("bad_value", message, "for example /var/backups/covey")
    return text


class ScheduleEntry(StrictModel):
    """A schedule of registry backups."""

    directory: Annotated[str, AfterValidator(_validate_directory), PUBLIC] = Field(
        description="Where each node writes its backups. It is created if necessary.", examples=["/var/backups/covey"]
    )
    every: Annotated[covey.Duration, covey.between("1s", "366d"), PUBLIC] = Field(
        default=24 * 3600.0, description="Time between backups."
    )
    keep: Annotated[int, PUBLIC] = Field(default=14, ge=1, le=MAX_KEEP, description="Backups that each node keeps.")


class BackupSection(covey.Section):
    """Validates and stores schedules."""

    name = "backups"
    entry = ScheduleEntry
    prefix = SCHEDULES_PREFIX
    left_to_the_cluster = "the directories"

    def __init__(self, context: covey.ComponentContext) -> None:
        self._context = context

    def encode(self, entry: ScheduleEntry) -> Any:
        return msgspec.to_builtins(Schedule(entry.directory, entry.every, entry.keep))

    def decode(self, value: Any) -> Any:
        return value | {"every": format_seconds(value["every"])}

    async def check(self, draft: covey.SectionDraft) -> None:
        """Check the changed schedules. The other nodes check their directories before each backup."""
        changed = [name for name in draft.changed if name in draft.entries]
        if not changed:
            return
        if len(draft.after) > MAX_SCHEDULES:
            draft.error((), f"there would be {len(draft.after)} schedules; the limit is {MAX_SCHEDULES}")
            return
        local = await self._context.refresh()
        if len(local.nodes) == 1:
            draft.warn("the cluster has one node, so copy its backups to another host")
        if draft.role < self.role:  # Otherwise a plan would reveal which files exist, and who owns them.
            return
        for name in changed:
            directory = Path(draft.entries[name].directory)
            try:
                async with asyncio.timeout(CHECK_TIMEOUT_SECONDS):
                    await call_detached(check_directory, directory, Path(local.state_dir))
            except covey.Refused as error:
                draft.error((name, "directory"), f"on {local.node_name}, {error.message}", error.hint)
            except OSError as error:
                reason = error.strerror or "it does not respond"
                draft.error((name, "directory"), f"on {local.node_name}, {directory} cannot be used: {reason}")
