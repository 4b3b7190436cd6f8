"""`covey registry`: read, write and watch keys, and show the registry's status."""

import json
import sys
from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Any

import click
from covey.cli.core.body_arguments import parse_json
from covey.cli.core.command_types import CommandGroup
from covey.cli.core.options import DURATION, settings
from covey.cli.core.output import Block, Fields, Stream, Table, format_cell, to_json, to_plain, truncate, write_exactly
from covey.cli.core.session import Session, run_in_session, run_query
from covey.cli.core.waiting import yes_option
from covey.components.operations.waiting import TRANSIENT_ERRORS
from covey.config.hints.suggestions import closest_match
from covey.errors import Compacted, CoveyError, KeyNotFound, UsageError

from . import servers
from .quota import format_size, quota, usage_of
from .servers import server_name, servers_table

if TYPE_CHECKING:
    from covey.components.interfaces.registry import (
        Consistency,
        DirectLink,
        GetResult,
        RegistryEntry,
        RegistrySummary,
        WatchEvent,
        WatchResult,
        WriteResult,
    )

LONG_POLL_SECONDS = 20.0
"""Long-poll duration of a watch request."""


def _load_rare_commands() -> list[click.Command]:
    """Import them only when needed, so that `covey registry get` starts sooner."""
    from covey.cli.locks.lock import locks

    from . import bulk, recovery
    from .backups import backups

    return [*bulk.COMMANDS, *recovery.COMMANDS, backups, locks]


command = CommandGroup(
    "registry",
    _load_rare_commands,
    help="Read, write and administer the registry, the cluster's replicated key-value store.\n\n"
    "The registry is transactional and holds small values. Users can write keys under /app/. Every write has "
    "a revision, from which a watch can resume without gaps. When a cluster starts, reads become available "
    "before writes.",
)
for subcommand in (*servers.COMMANDS, quota):
    command.add_command(subcommand)

_consistency_option = click.option(
    "--consistency",
    type=click.Choice(["linear", "stale"]),
    default="linear",
    show_default=True,
    help="linear: linearizable read. stale: works without a quorum, but may return old data.",
)


@command.subcommand("status", examples=["covey registry status", "covey registry status -o json"])
def status() -> int:
    """Show the registry's availability and the state of its servers.

    \b
    engine          embedded, or etcd
    phase           offline, stale, reads or writes, in startup order
    closed because  why the registry is not fully available
    size            estimated memory of the data; see `covey registry quota`
    incarnation     log position: generation, epoch (Raft term) and index
    primary         the Raft leader
    tolerates       how many more voters can fail (JSON: tolerates_now)
    direct links    peers the responding server reaches directly or via brokers
    rejected        connections and messages rejected on direct links

    Each server is primary, follower, learner (catching up, not voting), damaged or offline. LAG is the number of log
    entries it is behind. A follower that is far behind needs a snapshot or lags by more than 3 s, and counts as
    failed. The primary supplies this data; without a primary, each server is queried.
    """
    return run_query(lambda session: session.registry().status(), render_registry_status)


def render_registry_status(summary: RegistrySummary) -> list[Block]:
    """Render the registry status, or its part of the cluster status."""
    from covey.components.interfaces.registry import RegistryStatus
    from covey.components.policy.registry_health import find_slow_disks

    full = summary if isinstance(summary, RegistryStatus) else None
    names = {server.number: server_name(server) for server in summary.servers}
    etcd = summary.etcd or None
    problem = etcd and etcd.problem
    pairs: list[tuple[str, object]] = [
        ("engine", full and full.engine),
        ("etcd", etcd and f"{etcd.endpoint}, keys under {etcd.prefix}"),
        ("phase", summary.phase),
        ("writable", summary.writable),
        ("closed because", summary.closed_because or None),
        ("revision", summary.revision),
        ("size", format_size(usage_of(summary))),
        ("incarnation", ".".join(map(str, summary.incarnation or ()))),
        ("primary", names.get(summary.primary, summary.primary) if summary.primary else None),
        ("tolerates", None if problem else _format_tolerance(summary)),
    ]
    if full:
        refusals = ", ".join(f"{reason} {count}" for reason, count in (full.direct_refused or {}).items())
        pairs += [("direct links", _format_direct_links(full.direct or (), names)), ("rejected", refusals or None)]
    blocks: list[Block] = [Fields([(name, value) for name, value in pairs if value is not None])]
    blocks += ["", servers_table(summary.servers)]
    slow_disks = find_slow_disks(summary.servers)
    for server in summary.servers:
        name = names[server.number]
        if server.disk_full:
            blocks.append(f"disk full: node {name} cannot write until space is freed: {server.disk_full}")
        if server.number in slow_disks:
            blocks.append(f"slow disk: a write on node {name} takes {slow_disks[server.number] * 1000:,.0f} ms")
    if problem:
        blocks.append(f"etcd: {problem.hint}")
    for damage in full.damaged if full else ():
        offset = "" if damage.position is None else f" at byte {damage.position}"
        blocks.append(f"damaged: {damage.path}{offset}: {damage.reason}")
    return blocks


def _format_direct_links(links: Sequence[DirectLink], names: Mapping[int, str]) -> str | None:
    """List the peers reached directly and those reached through brokers."""
    peers: dict[bool, list[str]] = {True: [], False: []}
    for link in links:
        peers[link.up].append(names.get(link.number, str(link.number)))
    parts = [f"to {', '.join(peers[True])}"] if peers[True] else []
    parts += [f"via brokers to {', '.join(peers[False])}"] if peers[False] else []
    return "; ".join(parts) or None


def _format_tolerance(summary: RegistrySummary) -> str | None:
    """Describe the remaining fault tolerance and the failures so far, or return None if it is unknown."""
    from covey.components.policy.registry_health import count_failed_voters, failures_tolerated_now

    spare = failures_tolerated_now(summary)
    if spare is None:
        return None
    tolerates, failed = summary.tolerates or 0, count_failed_voters(summary)
    failures = " and ".join(f"{count} {kind}" for kind, count in failed.items() if count)
    further, detail = ("more ", f" ({failures})") if failures else ("", "")
    if failed["damaged"] > tolerates:
        return f"too many servers have failed{detail}; run `covey doctor`"
    if (excess := sum(failed.values()) - tolerates) > 0:
        return f"too many servers have failed{detail}; {excess} must recover"
    if spare == 0:
        return f"no {further}server failures{detail}"
    return f"{spare} {further}server failure{'s' if spare > 1 else ''}{detail}"


@command.subcommand("get", examples=["covey registry get /app/greeting", "covey registry get /nodes/1 -o json"])
@click.argument("key")
@_consistency_option
@click.option("--raw", is_flag=True, help="Do not add a final line break.")
def get(key: str, consistency: Consistency, raw: bool) -> int:
    """Print the value of a key.

    Strings are printed as text, other values as JSON. Control characters are escaped only on a terminal. -o json adds
    the registry revision, the read consistency and the key's mod_revision (for use with `put --if-revision`).
    """

    async def request(session: Session) -> GetResult:
        try:
            data = await session.registry().get(key=key, consistency=consistency)
        except KeyNotFound as error:
            raise KeyNotFound(error.message, await _missing_key_hint(session, key, consistency)) from None
        if data.consistency == "stale":
            session.warnings.append("stale read: the value may be out of date")
        return data

    def render(data: GetResult) -> Iterator[Block]:
        value = value_text(data.value)
        write_exactly(value if raw or value.endswith("\n") else value + "\n")
        yield from ()  # As a generator, this does not run with -o json.

    return run_query(request, render)


async def _missing_key_hint(session: Session, key: str, consistency: Consistency) -> str:
    """Return a hint for a missing key: a similar key, or a prefix to list."""
    parent = key[: key.rindex("/") + 1]
    try:
        listing = await session.registry(timeout=HINT_TIMEOUT_SECONDS).ls(
            prefix=parent, limit=1000, consistency=consistency
        )
    except CoveyError:  # The listing includes the values, which may be too much for a slow line.
        return f"`covey registry ls {parent}` lists the keys"
    similar = closest_match(key, [item.key for item in listing.items])
    prefix = parent if listing.items else "/"
    return f"did you mean {similar}?" if similar else f"`covey registry ls {prefix}` lists the keys"


def value_text(value: Any) -> str:
    """Return a string unchanged and any other value as JSON."""
    return value if isinstance(value, str) else to_json(to_plain(value))


@command.subcommand("ls", examples=["covey registry ls /app/", "covey registry ls /nodes/ -o json"])
@click.argument("prefix", default="/")
@_consistency_option
def ls(prefix: str, consistency: Consistency) -> int:
    """List the keys under PREFIX with their values.

    All keys are read at one revision. PREFIX defaults to /.
    """
    entries: list[RegistryEntry] = []

    async def request(session: Session) -> object:
        from covey.components.client.registry.watch import read_listing
        from msgspec import to_builtins

        entries[:], _ = await read_listing(session.registry(), prefix, consistency)
        if consistency == "stale":
            session.warnings.append("stale read: the values may be out of date")
        return to_builtins(entries)  # This omits `lease` where it is None.

    def render(_: object) -> list[Block]:
        max_length = 100 if sys.stdout.isatty() else sys.maxsize
        rows = [(item.key, item.mod_revision, truncate(value_text(item.value), max_length)) for item in entries]
        return [Table(("key", "revision", "value"), rows, f"no keys under {prefix}", cut=True)]

    return run_query(request, render)


def _render_write(data: WriteResult) -> list[Block]:
    return [f"revision {data.revision}" if data.succeeded else f"not written (revision {data.revision})"]


def _write_exit_code(data: WriteResult) -> int:
    return 0 if data.succeeded else 3


@command.subcommand(
    "put",
    examples=[
        "covey registry put /app/greeting hello",
        "covey registry put /app/plan --json - < plan.json",
        "covey registry put /app/maintenance yes --ttl 30m",
    ],
)
@click.argument("key")
@click.argument("value")
@click.option("--json", "as_json", is_flag=True, help="Parse VALUE as JSON instead of storing a string.")
@click.option("--if-revision", type=int, metavar="R", help="Write only if the key's mod_revision is R (0: absent).")
@click.option(
    "--ttl", type=DURATION, metavar="TIME", help="Delete the key after this time, unless it is written again."
)
@click.option("--lease", metavar="ID", help="Delete the key when this lease ends; see `covey lease`.")
def put(key: str, value: str, as_json: bool, if_revision: int | None, ttl: float | None, lease: str | None) -> int:
    """Set the value of a key under /app/.

    Without --json, VALUE is stored as text, with a warning if it looks like another JSON value, such as false or 8.

    Use - as VALUE to read standard input verbatim. Returns when the write is durable. If --if-revision does not match,
    writes nothing and exits with code 3. Without --ttl or --lease, the key is permanent, even if it was not before.
    """
    if ttl is not None and lease is not None:
        raise UsageError("--ttl and --lease cannot be combined", "a lease has its own time to live")
    text = _read_standard_input() if value == "-" else value
    body = _parse_json(text) if as_json else text

    async def request(session: Session) -> WriteResult:
        written = await session.registry().put(key=key, value=body, if_revision=if_revision, ttl=ttl, lease=lease)
        if written.succeeded and not as_json and (kind := _name_json_type(text)):
            session.warnings.append(f"the value was stored as text; use --json to store it as {kind}")
        return written

    return run_query(request, _render_write, code=_write_exit_code)


def _name_json_type(text: str) -> str | None:
    """Return what a text would be in JSON, or None if it would be invalid or a string."""
    try:
        value = parse_json(text)
    except UsageError:
        return None
    return _JSON_TYPE_NAMES.get(type(value))


_JSON_TYPE_NAMES = {
    bool: "a boolean",
    int: "a number",
    float: "a number",
    list: "a list",
    dict: "an object",
    type(None): "null",
}


HINT_TIMEOUT_SECONDS = 2.0

MAX_INPUT_BYTES = 1 << 22
"""Maximum bytes read from standard input; allows for JSON escaping of the largest value."""


def _read_standard_input() -> str:
    if sys.__stdin__ is None:
        raise UsageError("standard input is closed", "pipe the value in, or pass '' for an empty one")
    data = sys.stdin.buffer.read(MAX_INPUT_BYTES + 1)
    if len(data) > MAX_INPUT_BYTES:
        raise UsageError(
            f"standard input is larger than {MAX_INPUT_BYTES >> 20} MiB",
            "values are limited to 1 MiB; split the data across keys",
        )
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        raise UsageError(f"standard input is not valid UTF-8: {error}", "values must be text or JSON") from None


def _parse_json(text: str) -> Any:
    try:
        return json.loads(text)
    except (ValueError, RecursionError) as error:
        raise UsageError(f"with --json the value must be JSON: {error}", "JSON strings need double quotes") from None


@command.subcommand(
    "delete", examples=["covey registry delete /app/greeting", "covey registry delete --prefix /app/cache/"]
)
@click.argument("key", required=False)
@click.option("--if-revision", type=int, metavar="R", help="Delete only if the key's mod_revision is R.")
@click.option("--prefix", metavar="PREFIX", help="Delete all keys that begin with PREFIX, except locks.")
@yes_option
def delete(key: str | None, if_revision: int | None, prefix: str | None, yes: bool) -> int:
    """Delete a key under /app/, or all keys with a prefix.

    Returns when the deletion is durable. If --if-revision does not match, deletes nothing and exits with code 3.

    --prefix counts the keys and asks for confirmation. Keys that are written after the count began are kept. It deletes
    in small transactions, and works in a full registry. If it is interrupted, run it again. A prefix that matches both
    keys under PREFIX/ and others is refused: /app/cache could mean /app/cache/, or also /app/cache2/.
    """
    if prefix is not None:
        if key is not None or if_revision is not None:
            raise UsageError("--prefix cannot be combined with KEY or --if-revision")
        from .deletion import delete_keys_under

        return delete_keys_under(prefix, yes)
    if key is None:
        raise UsageError("nothing to delete", "give a KEY, or --prefix PREFIX")
    return run_query(
        lambda session: session.registry().delete(key=key, if_revision=if_revision),
        _render_write,
        code=_write_exit_code,
    )


@command.subcommand(
    "watch", examples=["covey registry watch /app/", "covey registry watch /app/ --from 12 --count 1 -o json"]
)
@click.argument("prefix", default="/")
@click.option("--from", "start", type=int, metavar="R", help="Start at revision R (default: the next revision).")
@click.option("--count", type=click.IntRange(min=1), metavar="N", help="Stop after N revisions.")
def watch(prefix: str, start: int | None, count: int | None) -> int:
    """Stream changes to the keys under PREFIX.

    Prints one line per revision, in order, without gaps or duplicates, even across a brief disconnection. Runs until
    Ctrl-C or --count revisions.

    If the requested history has been compacted, prints {"compacted": R} and exits with code 1. List the prefix, then
    watch from revision R.
    """
    stream = Stream(settings())

    async def follow(session: Session) -> int:
        from_revision = start
        if from_revision is None:
            from_revision = (await session.registry().watch(prefix=prefix, from_revision=0)).to + 1
        stream.print_status(f"watching {prefix} from revision {from_revision}; press Ctrl-C to stop")
        return await _print_changes(session, stream, prefix, from_revision, count)

    return run_in_session(follow, endless=True)


async def _print_changes(session: Session, stream: Stream, prefix: str, from_revision: int, count: int | None) -> int:
    """Print each revision. This avoids `bus.registry.watch`, which starts with a listing and hides compaction."""
    printed = 0
    while True:
        try:
            batch = await _poll_with_retries(session, stream, prefix, from_revision)
        except Compacted as error:
            resume = int(error.details.get("compacted", 0))
            stream.line({"compacted": resume}, f"error[{error.code}]: {error.message}")
            stream.print_status(f"  hint: {error.hint}")
            return 1
        for revision, group in groupby(batch.events, key=lambda event: event.revision):
            events = list(group)
            changes = [{"type": event.type, "key": event.key, "value": event.value} for event in events]
            stream.line({"revision": revision, "events": changes}, _format_revision(revision, events))
            printed += 1
            if printed == count:
                return 0
        from_revision = batch.to + 1


def _format_revision(revision: int, events: list[WatchEvent]) -> str:
    parts = [f"{event.type} {event.key}" + _format_new_value(event) for event in events]
    return f"{revision:>8}  " + "; ".join(parts)


def _format_new_value(event: WatchEvent) -> str:
    return f" = {format_cell(value_text(event.value))}" if event.type == "put" else ""


async def _poll_with_retries(session: Session, stream: Stream, prefix: str, from_revision: int) -> WatchResult:
    """Long-poll, retrying transient errors for up to the command's timeout."""
    import asyncio

    loop = asyncio.get_running_loop()
    lost_at = 0.0
    while True:
        try:
            registry = session.registry(timeout=LONG_POLL_SECONDS + 10)
            return await registry.watch(prefix=prefix, from_revision=from_revision, wait=LONG_POLL_SECONDS)
        except TRANSIENT_ERRORS as error:
            if lost_at == 0.0:
                lost_at = loop.time()
                stream.print_status(f"-- {error.message}; retrying --")
            elif loop.time() - lost_at > session.timeout:
                raise
            await asyncio.sleep(0.3)
