"""Deletes the keys under a prefix in small transactions, which pass the same checks as any other write."""

import sys
from collections.abc import Callable

import msgspec
from covey.components.interfaces.registry import Comparison, Operation, RegistryEntry, RegistryMethods
from covey.components.records.registry_keys import LOCKS_PREFIX, USER_PREFIX, check_prefix
from covey.errors import BadArguments, CoveyError, Refused, ReservedKey

from .watch import PAGE_KEYS

BATCH_KEYS = 100
"""Keys per transaction. It fits etcd's default limit of 128 operations, and barely delays other requests."""


class PrefixDeletion(msgspec.Struct):
    """How many keys were `deleted`, and how many were kept: `locks`, and the `newer` ones written after `revision`."""

    revision: int
    deleted: int = 0
    newer: int = 0
    locks: int = 0


def check_deletable_prefix(prefix: str) -> None:
    """Raise BadKey, ReservedKey or BadArguments unless users may delete the keys under a prefix."""
    if not isinstance(prefix, str):
        raise BadArguments(f"the prefix must be a string, not {type(prefix).__name__}")
    if not check_prefix(prefix).startswith(USER_PREFIX):
        raise ReservedKey(
            f"the prefix {prefix!r} includes keys that are reserved for covey's components",
            f"use a prefix that begins with {USER_PREFIX}",
            key=prefix,
        )
    if prefix.startswith(LOCKS_PREFIX):
        raise BadArguments("locks cannot be deleted by prefix", "end a holder's lease with `covey lease revoke`")


async def delete_prefix(
    registry: RegistryMethods,
    prefix: str,
    revision: int | None = None,
    *,
    dry_run: bool = False,
    on_progress: Callable[[], object] = lambda: None,
) -> PrefixDeletion:
    """Delete the keys under a prefix that have not changed since `revision` (default: now), except those of locks.

    An error has the number of keys that are known to be deleted in `details["deleted"]`.
    """
    check_deletable_prefix(prefix)
    limit = PAGE_KEYS if dry_run else BATCH_KEYS
    page = await registry.ls(prefix=prefix, limit=limit)
    await _refuse_ambiguous_prefix(registry, prefix, page.items)
    result = PrefixDeletion(page.revision if revision is None else revision)
    after = ""
    try:
        while page.items:
            unlocked = [entry for entry in page.items if not entry.key.startswith(LOCKS_PREFIX)]
            unchanged = [entry for entry in unlocked if entry.mod_revision <= result.revision]
            # If one of the keys has changed meanwhile, the page is read again, and that key is then left out.
            if dry_run or not unchanged or await _delete_if_unchanged(registry, unchanged):
                result.deleted += len(unchanged)
                result.newer += len(unlocked) - len(unchanged)
                result.locks += len(page.items) - len(unlocked)
                if not page.more:
                    break
                after = page.items[-1].key
            on_progress()
            page = await registry.ls(prefix=prefix, after=after, limit=limit)
    except CoveyError as error:
        error.details["deleted"] = 0 if dry_run else result.deleted
        if error.details["deleted"]:
            error.may_have_run = True  # Only the last of several calls can have been refused.
        raise
    return result


async def _refuse_ambiguous_prefix(registry: RegistryMethods, prefix: str, first_page: list[RegistryEntry]) -> None:
    """Raise Refused if a prefix matches both the directory of that name and other keys, as `/app/cache` may."""
    if prefix.endswith("/") or not first_page:
        return
    directory = f"{prefix}/"
    if first_page[0].key.startswith(directory):
        # No key contains the highest code point, because it is not printable. So this skips just the directory.
        others = (await registry.ls(prefix=prefix, after=directory + chr(sys.maxunicode), limit=1)).items
    elif (await registry.ls(prefix=directory, limit=1)).items:
        others = first_page
    else:
        return
    if others:
        raise Refused(
            f"the prefix {prefix!r} matches the keys under {directory!r}, and also others, such as {others[0].key!r}",
            f"use the prefix {directory!r}, and delete the others separately if they are to go too",
        )


async def _delete_if_unchanged(registry: RegistryMethods, entries: list[RegistryEntry]) -> bool:
    written = await registry.txn(
        compare=tuple(Comparison(entry.key, entry.mod_revision) for entry in entries),
        then=tuple(Operation("delete", entry.key) for entry in entries),
    )
    return written.succeeded
