"""`covey registry delete --prefix`: count the keys, ask, and delete those that were counted."""

import asyncio
from functools import partial

from covey.cli.core.output import Block, print_note
from covey.cli.core.session import Session, run_in_session, run_query
from covey.cli.core.waiting import confirm
from covey.components.client.registry.prefix_deletion import PrefixDeletion, check_deletable_prefix, delete_prefix
from covey.errors import CoveyError

BATCH_TIMEOUT_SECONDS = 30.0
"""Default timeout in seconds for one batch. An explicit `--timeout` limits all of them together."""


def delete_keys_under(prefix: str, yes: bool) -> int:
    """Delete the keys under a prefix, and print how many there were."""
    check_deletable_prefix(prefix)
    revision, cluster_id = None, ""

    async def count(session: Session) -> tuple[PrefixDeletion, str]:
        on_progress = partial(_restart_timeout, session)
        planned = await delete_prefix(session.registry(), prefix, dry_run=True, on_progress=on_progress)
        return planned, session.bus.node.cluster_id

    if not yes:
        planned, cluster_id = run_in_session(count, timeout=BATCH_TIMEOUT_SECONDS)
        revision = planned.revision
        if planned.deleted:
            confirm(f"Delete {_count_keys(planned.deleted)} with the prefix {prefix}?", yes)

    async def request(session: Session) -> PrefixDeletion:
        # The node may move to another cluster during the prompt, and `revision` would mean nothing there.
        registry = session.registry(cluster=cluster_id or session.bus.node.cluster_id)
        try:
            result = await delete_prefix(registry, prefix, revision, on_progress=partial(_restart_timeout, session))
        except CoveyError as error:
            if deleted := error.details.get("deleted"):
                print_note(f"deleted {_count_keys(deleted)} before this error; run the command again for the rest:")
            raise
        if result.newer:
            session.warnings.append(f"kept {_count_keys(result.newer)} written after revision {result.revision}")
        return result

    return run_query(request, _render, timeout=BATCH_TIMEOUT_SECONDS)


def _restart_timeout(session: Session) -> None:
    if session.timer is not None and session.settings.timeout is None and not session.timer.expired():
        session.timer.reschedule(asyncio.get_running_loop().time() + session.timeout)


def _render(result: PrefixDeletion) -> list[Block]:
    locks = f"; kept {_count_keys(result.locks)} of locks" if result.locks else ""
    return [f"deleted {_count_keys(result.deleted)}{locks}"]


def _count_keys(count: int) -> str:
    return "1 key" if count == 1 else f"{count:,} keys"
