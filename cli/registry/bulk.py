"""`covey registry txn`, `export` and `import`: operations on many keys."""

import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from covey.cli.core.command_types import standalone_command
from covey.cli.core.file_arguments import FileName
from covey.cli.core.options import settings
from covey.cli.core.output import Block, Table, print_note, print_warning, timestamp, write_exactly
from covey.cli.core.session import Session, run_in_session, run_query
from covey.cli.core.waiting import confirm, yes_option
from covey.config.secrets.file_modes import make_output_private
from covey.errors import ChangedMeanwhile, CoveyError, Denied, KeyNotFound, TooLarge

if TYPE_CHECKING:
    from covey.components.interfaces.registry import RegistryEntry, WriteResult

PAGE_KEYS = 500
"""Maximum keys per `ls` page; pages with large values hold fewer."""

MAX_TRANSACTION_KEYS = 2_000
MAX_TRANSACTION_BYTES = 2 * 1024 * 1024
"""Size of one import transaction: half the registry's limit, to avoid stalling other writes."""

TRANSFER_TIMEOUT_SECONDS = 300.0
"""Default timeout in seconds for bulk transfers."""

MAX_NAMED_KEYS = 3
"""Keys that a question or a warning names."""


@standalone_command("txn", examples=["covey registry txn change.yaml", "covey registry txn - < change.json"])
@click.argument("file")
def txn(file: str) -> int:
    """Apply a transaction from a YAML or JSON file, atomically.

    Use - to read standard input. The file has up to three lists:

    \b
    compare    {key, mod_revision}; 0 means the key must not exist
    then       {op: put or delete, key, value}
    otherwise  same format as `then`

    If all comparisons succeed, `then` is applied in one revision. If not, `otherwise` is applied and the exit code is
    3.
    """
    from .file_formats import read_transaction

    parts = read_transaction(file)

    def render(written: WriteResult) -> list[Block]:
        if written.succeeded:
            return [f"revision {written.revision}"]
        effect = "`otherwise` was applied" if parts["otherwise"] else "nothing was written"
        return [f"comparison failed: {effect}, revision {written.revision}"]

    def exit_code(written: WriteResult) -> int:
        return 0 if written.succeeded else 3

    return run_query(lambda session: session.registry().txn(**parts), render, code=exit_code)


@standalone_command(
    "export", examples=["covey registry export app.yaml", "covey registry export --prefix /app/site/ | less"]
)
@click.argument("file", required=False, type=FileName("add a file name, or select keys with --prefix"))
@click.option("--prefix", default="/app/", show_default=True, help="Export keys under this prefix; / for all.")
def export(file: str | None, prefix: str) -> int:
    """Export keys and values as YAML.

    Writes a consistent snapshot to FILE, or to standard output if FILE is - or omitted. Never overwrites a file. Keys
    outside /app/ belong to components and cannot be imported; to save the whole registry, use `covey registry backup`.
    Keys with a lease or a time to live are left out and counted, because an import would make them permanent.
    """
    if file == "-":
        file = None
    if file is not None:
        _check_absent(Path(file))

    async def request(session: Session) -> Any:
        entries, revision = await read_all(session, prefix)
        keys = {key: entry.value for key, entry in entries.items() if entry.lease is None}
        omitted = [key for key in entries if key not in keys]
        if omitted:
            session.warnings.append(f"left out {_describe_keys(omitted)} with a lease or a time to live")
        node = session.bus.node
        origin = {"cluster": node.cluster_name, "id": node.cluster_id, "revision": revision, "at": timestamp()}
        return {"file": file, "prefix": prefix, "exported": origin, "keys": keys, "omitted": len(omitted)}

    def render(data: dict[str, Any]) -> Iterator[Block]:
        from .file_formats import LIMITS, format_export

        contents = format_export(prefix, data["exported"], data["keys"])
        if len(contents.encode()) > LIMITS.bytes:
            message = f"this export exceeds the import limit of {LIMITS.bytes >> 20} MiB"
            print_warning(f"{message}; export in parts with --prefix, or use `covey registry backup`")
        if file is None:
            make_output_private()
            write_exactly(contents)
            return
        _write_new(Path(file), contents)
        yield f"{len(data['keys'])} keys at revision {data['exported']['revision']} in {file}"

    if file is None or settings().output in (None, "table"):
        return run_query(request, render, timeout=TRANSFER_TIMEOUT_SECONDS)

    async def save(session: Session) -> Any:
        data = await request(session)
        list(render(data))
        return {**data, "keys": len(data["keys"])}

    return run_query(save, render, timeout=TRANSFER_TIMEOUT_SECONDS)


async def read_all(session: Session, prefix: str) -> tuple[dict[str, RegistryEntry], int]:
    """Return a consistent snapshot of the entries under a prefix, and its revision.

    Pages are read at different revisions, so changes between the first and last page are replayed onto them.
    A listing of `bus.registry.watch` cannot replace this: it omits leases, and retries past the command's timeout.
    """
    from covey.components.interfaces.registry import RegistryEntry

    entries: dict[str, RegistryEntry] = {}
    first = last = 0
    more, after = True, ""
    while more:
        page = await session.registry().ls(prefix=prefix, after=after, limit=PAGE_KEYS)
        entries |= {item.key: item for item in page.items}
        last = page.revision
        first = first or last
        more = page.more
        after = page.items[-1].key if page.items else ""
    while first < last:
        batch = await session.registry().watch(prefix=prefix, from_revision=first + 1)
        for event in batch.events:
            if event.revision <= last:
                entries.pop(event.key, None)
                if event.type == "put":
                    entries[event.key] = RegistryEntry(event.key, event.value, event.revision, event.lease or None)
        first = max(batch.to, first)
    return dict(sorted(entries.items())), last


def _describe_keys(keys: list[str]) -> str:
    """Count keys, and name the first few."""
    names = ", ".join(keys[:MAX_NAMED_KEYS])
    if len(keys) > MAX_NAMED_KEYS:
        names += ", …"
    return f"1 key ({names})" if len(keys) == 1 else f"{len(keys):,} keys ({names})"


def _check_absent(path: Path) -> None:
    from covey.components.registry.administration import check_absent

    check_absent(path)


def _write_new(path: Path, text: str) -> None:
    from covey.components.registry.administration import write_new

    write_new(path, text.encode())


@dataclass(frozen=True)
class ImportPlan:
    """The values to write in a cluster, and the `mod_revision` that each of their keys had (0 if it was missing)."""

    cluster_id: str
    values: dict[str, Any]
    revisions: dict[str, int]

    @property
    def created(self) -> list[str]:
        return [key for key in self.values if not self.revisions[key]]

    @property
    def changed(self) -> list[str]:
        return [key for key in self.values if self.revisions[key]]


@standalone_command("import", examples=["covey registry import app.yaml", "covey registry import app.yaml --dry-run"])
@click.argument("file")
@click.option("--dry-run", is_flag=True, help="Show the changes without applying them.")
@yes_option
def import_(file: str, dry_run: bool, yes: bool) -> int:
    """Import keys and values from an export file.

    Use - to read standard input. The whole file is validated first, and a truncated or altered export is refused.
    Keys that are not in FILE are left unchanged.

    It asks before it overwrites a key that has another value, a lease or a time to live. Without --yes, it also stops
    at a key that is written after it has compared the values.

    Up to 2,000 changes and 2 MiB (on etcd, what its limits allow) are applied atomically; larger imports use several
    transactions. If one fails, rerun the command: keys that already have the right value are skipped.
    """
    from .file_formats import read_export

    imported = read_export(file)
    plan = run_in_session(lambda session: _plan_import(session, imported), timeout=TRANSFER_TIMEOUT_SECONDS)
    if plan.changed and not dry_run:
        confirm(f"Overwrite {_describe_keys(plan.changed)}?", yes)

    async def request(session: Session) -> Any:
        data: dict[str, Any] = {
            "file": file,
            "dry_run": dry_run,
            "created": plan.created,
            "changed": plan.changed,
            "unchanged": len(imported) - len(plan.values),
            "transactions": 0,
            "revision": None,
        }
        if not dry_run:
            await _write_all(session, plan, data, may_overwrite_any=yes)
        return data

    def render(data: dict[str, Any]) -> list[Block]:
        rows = [("create", key) for key in data["created"]] + [("change", key) for key in data["changed"]]
        count = f"{len(data['created'])} created, {len(data['changed'])} changed, {data['unchanged']} unchanged"
        if dry_run:
            planned = count.replace("created", "to create").replace("changed", "to change", 1)
            return [Table(("action", "key"), rows, "nothing would change"), planned]
        suffix = f", revision {data['revision']}" if data["revision"] is not None else ""
        return [count + suffix]

    return run_query(request, render, timeout=TRANSFER_TIMEOUT_SECONDS)


async def _plan_import(session: Session, imported: dict[str, Any]) -> ImportPlan:
    current = await _read_current(session, imported)
    values = {key: value for key, value in imported.items() if not _has_permanent_value(current.get(key), value)}
    revisions = {key: current[key].mod_revision if key in current else 0 for key in values}
    return ImportPlan(session.bus.node.cluster_id, values, revisions)


async def _read_current(session: Session, keys: dict[str, Any]) -> dict[str, RegistryEntry]:
    """Return the entries of these keys, and perhaps of others."""
    from covey.components.interfaces.registry import RegistryEntry

    if not keys:
        return {}
    with suppress(Denied):  # A grant may cover each of the keys, but not their common prefix.
        return (await read_all(session, _common_prefix(keys)))[0]
    entries = {}
    for key in keys:
        with suppress(KeyNotFound):
            found = await session.registry().get(key=key)
            entries[key] = RegistryEntry(key, found.value, found.mod_revision, found.lease or None)
    return entries


def _common_prefix(keys: dict[str, Any]) -> str:
    """Return the keys' common prefix up to a slash."""
    lowest, highest = min(keys), max(keys)  # All keys share the prefix of these two.
    shared = next((index for index, (a, b) in enumerate(zip(lowest, highest, strict=False)) if a != b), len(lowest))
    return lowest[: lowest.rindex("/", 0, shared) + 1]


def _has_permanent_value(entry: RegistryEntry | None, value: Any) -> bool:
    """Compare as JSON, because Python treats True, 1 and 1.0 as equal."""
    import json

    if entry is None or entry.lease is not None:
        return False
    return json.dumps(entry.value) == json.dumps(value)


async def _write_all(session: Session, plan: ImportPlan, data: dict[str, Any], *, may_overwrite_any: bool) -> None:
    from covey.components.interfaces.registry import Comparison, Operation
    from covey.components.records.registry_keys import pack_value

    # The node may move to another cluster during the prompt.
    registry = session.registry(cluster=plan.cluster_id)

    async def write(operations: list[Operation]) -> WriteResult:
        guarded = () if may_overwrite_any else operations
        compare = tuple(Comparison(each.key, plan.revisions[each.key]) for each in guarded)
        response = await registry.txn(compare=compare, then=tuple(operations))
        if not response.succeeded:
            message = "one of the keys was written meanwhile, so the import has stopped"
            raise ChangedMeanwhile(message, "run the command again")
        return response

    items = [(key, value, len(key.encode()) + len(pack_value(key, value))) for key, value in plan.values.items()]
    max_keys, max_bytes = MAX_TRANSACTION_KEYS, MAX_TRANSACTION_BYTES
    written = 0
    while written < len(items):
        operations: list[Operation] = []
        size = 0
        for key, value, weight in items[written : written + max_keys]:
            if operations and size + weight > max_bytes:
                break
            operations.append(Operation("put", key, value))
            size += weight
        try:
            response = await write(operations)
        except CoveyError as error:
            if isinstance(error, TooLarge) and len(operations) > 1:  # etcd has lower limits, which its operator sets.
                max_keys = len(operations) // 2
                continue
            if written:
                print_note(f"{written} of {len(items)} changes were written before this error:")
            raise
        written += len(operations)
        data["transactions"] += 1
        data["revision"] = response.revision
        if written < len(items) and sys.stderr.isatty():
            print_note(f"… {written} of {len(items)}")


COMMANDS = [txn, export, import_]
