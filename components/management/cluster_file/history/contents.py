"""The DCM's part of the content store: it shows contents in changes, and deletes those that nothing refers to."""

import asyncio
import logging
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import msgspec
from covey.bus.rpc.client import Client
from covey.components.client.registry.listing import read_prefix
from covey.components.dcm.compare_and_swap import submit_transaction
from covey.components.dcm.lifecycle.driver import Daemon
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.node_transactions import Transaction
from covey.components.interfaces.cluster_file import Change
from covey.components.interfaces.registry import call_registry
from covey.components.interfaces.resources import call_resources
from covey.components.management.declared.model.declaration import GUARD_KEY, PREFIX
from covey.components.management.declared.rollouts.stored import CHANGES_KEY, decode_changes
from covey.components.management.declared.store.content_store import (
    COLLECTED_KEY,
    DATA_PREFIX,
    SIZES_PREFIX,
    read_content,
)
from covey.components.sections.service import read_stored, revision_of
from covey.components.sections.versions import HEAD_KEY
from covey.config.secrets.known_secrets import REDACTED
from covey.config.secrets.secret_text import hide_private_keys, is_literal_secret
from covey.controllers.packages.manifest import PACKAGE_ATTRIBUTE, decode_manifest
from covey.controllers.schema.content import REFERENCE_PATTERN
from covey.errors import CoveyError, Failed, KeyNotFound

from .recorder import SettingsHistory

log = logging.getLogger(__name__)

REFERRING_PREFIXES = (PREFIX, CHANGES_KEY)
"""The keys that hold declarations. A reference gets there only in a transaction that rewrites their guard key."""

COLLECTION_SECONDS = 600.0
"""The time between two searches. Both must find a content unused, since an apply stores it before referring to it."""

MAX_DELETIONS = 1000
"""The contents that one search deletes."""


async def show_contents(bus: Client, changes: list[Change]) -> list[Change]:
    """Return changes with text in place of the references to changed contents, as far as that is possible.

    The result is printed, and often ends up in the log of a pipeline, so it has no private keys or fence passwords.
    """
    if _find_references(changes):
        try:
            changes = await call_resources(bus).content_show(changes=changes)
        except CoveyError as error:
            log.warning("cannot show the contents of the changed files: %s", error)
    return [
        msgspec.structs.replace(each, before=_hide_secrets(each, each.before), after=_hide_secrets(each, each.after))
        for each in changes
    ]


def _hide_secrets(change: Change, entry: Any) -> Any:
    """A fence device that a release before 0.5.0 stored may have a secret among its parameters."""
    if change.section == "fencing" and entry and "parameters" in entry:
        secrets = [name for name, value in entry["parameters"].items() if is_literal_secret(name, value)]
        entry = entry | {"parameters": entry["parameters"] | dict.fromkeys(secrets, REDACTED)}
    return hide_private_keys(entry)


class ContentCollector:
    """Deletes the contents that no declaration, rollout or version of the history refers to."""

    def __init__(self, local_node: LocalNode, history: SettingsHistory) -> None:
        self._local_node = local_node
        self._bus = local_node.bus
        self._history = history
        self._unused: Mapping[str, int] = {}  # What the last search found, with the revision of each content.
        self._in_history: set[str] = set()
        self._history_identity = ("", -1)  # The cluster, and the revision of the head that `_in_history` describes.

    async def run(self, daemon: Daemon) -> None:
        """Collect while this node is the registry's primary."""
        while not self._bus.closed:
            await asyncio.sleep(COLLECTION_SECONDS)
            if daemon.machine.state != "online" or not self._local_node.is_server:
                continue
            try:
                if (await call_registry(self._bus).status()).primary == self._bus.node.number:
                    await self._collect(self._local_node.cluster_id)
            except CoveyError as error:
                log.info("cannot collect unused contents: %s", error)

    async def _collect(self, cluster_id: str) -> None:
        stored = (await read_stored(self._bus, SIZES_PREFIX)).revisions
        if not stored:
            return
        # The guards are read before what they cover, so the deletion fails if a reference appears during the search.
        guards = {key: await revision_of(self._bus, key) for key in (GUARD_KEY, HEAD_KEY)}
        referring = {entry.key: entry.value for entry in await read_prefix(self._bus, REFERRING_PREFIXES)}
        referring[CHANGES_KEY] = decode_changes(referring.get(CHANGES_KEY))
        unused = stored.keys() - await self._find_used(referring)
        if unused and self._history_identity != (cluster_id, guards[HEAD_KEY]):
            self._in_history = await self._search_history()
            self._history_identity = (cluster_id, guards[HEAD_KEY])
        before, self._unused = self._unused, {reference: stored[reference] for reference in unused - self._in_history}
        deletable = [reference for reference, _ in sorted(before.items() & self._unused.items())][:MAX_DELETIONS]
        if not deletable:
            return
        deletions = [
            {"op": "delete", "key": prefix + each} for each in deletable for prefix in (DATA_PREFIX, SIZES_PREFIX)
        ]
        transaction = Transaction(
            compare=[{"key": key, "mod_revision": revision} for key, revision in guards.items()],
            then=[*deletions, {"op": "put", "key": COLLECTED_KEY, "value": {}}],
        )
        if await submit_transaction(self._bus, transaction, cluster=cluster_id):
            log.info("deleted %d contents that nothing refers to", len(deletable))

    async def _search_history(self) -> set[str]:
        references: set[str] = set()
        for summary in await self._history.summaries():
            references |= await self._find_used(await self._history.content(summary.version))
        return references

    async def _find_used(self, data: object) -> set[str]:
        """Return the references in some data, and the chunks of the packages among them."""
        references = _find_references(data)
        pattern = f'"{PACKAGE_ATTRIBUTE}":"({REFERENCE_PATTERN.pattern})"'
        for package in set(re.findall(pattern, msgspec.json.encode(data).decode())):
            with suppress(Failed, KeyNotFound):
                references.update(decode_manifest(await read_content(self._bus, package)).chunks)
        return references


def _find_references(data: object) -> set[str]:
    """Return everything that looks like a reference, which needs no knowledge of the classes."""
    return set(REFERENCE_PATTERN.findall(msgspec.json.encode(data).decode()))
