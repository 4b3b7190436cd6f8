"""`covey registry txn`, `export` and `import`: operations on many keys."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click

from ...errors import CoveyError, TooLarge
from ..core.command_types import standalone_command
from ..core.file_arguments import FileName
from ..core.options import settings
from ..core.output import Block, Table, print_note, timestamp, write_exactly
from ..core.session import Session, run_query

PAGE = 500
"""Maximum keys per `ls` page; pages with large values hold fewer."""

TRANSACTION_KEYS = 2_000
TRANSACTION_BYTES = 2 * 1024 * 1024
"""Size of one import transaction: half the registry's limit, to avoid stalling other writes."""

LONG = 300.0
"""Default timeout in seconds for bulk transfers."""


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

    def text(data: dict[str, Any]) -> list[Block]:
        if data["succeeded"]:
            return [f"revision {data['revision']}"]
        done = "`otherwise` was applied" if parts["otherwise"] else "nothing was written"
        return [f"comparison failed: {done}, revision {data['revision']}"]

    return run_query(
        lambda session: session.call("registry", "txn", **parts), text, code=lambda data: 0 if data["succeeded"] else 3
    )


@standalone_command(
    "export", examples=["covey registry export app.yaml", "covey registry export --prefix /app/site/ | less"]
)
@click.argument("file", required=False, type=FileName("add a file name, or select keys with --prefix"))
@click.option("--prefix", default="/app/", show_default=True, help="Export keys under this prefix; / for all.")
def export(file: str | None, prefix: str) -> int:
    """Export keys and values as YAML.

    Writes a consistent snapshot to FILE, or to standard output if FILE is - or omitted. Never overwrites a file. Keys
    outside /app/ belong to components and cannot be imported; to save the whole registry, use `covey registry backup`.
    Keys with a lease or a time to live are left out, because an import would make them permanent.
    """
    if file == "-":
        file = None
    if file is not None:
        _check_absent(Path(file))

    async def ask(session: Session) -> Any:
        keys, revision = await read_all(session, prefix)
        here = session.bus.node
        about = {"cluster": here.cluster_name, "id": here.cluster_id, "revision": revision, "at": timestamp()}
        return {"file": file, "prefix": prefix, "exported": about, "keys": keys}

    def text(data: dict[str, Any]) -> Iterator[Block]:
        from .file_formats import LIMITS, dump

        written = dump(prefix, data["exported"], data["keys"])
        if len(written.encode()) > LIMITS.bytes:
            most = f"this export exceeds the import limit of {LIMITS.bytes >> 20} MiB"
            print_note(f"warning: {most}; export in parts with --prefix, or use `covey registry backup`")
        if file is None:
            write_exactly(written)
            return
        _write_new(Path(file), written)
        yield f"{len(data['keys'])} keys at revision {data['exported']['revision']} in {file}"

    if file is None or settings().output in (None, "table"):
        return run_query(ask, text, timeout=LONG)

    async def save(session: Session) -> Any:
        data = await ask(session)
        list(text(data))
        return {**data, "keys": len(data["keys"])}

    return run_query(save, text, timeout=LONG)


async def read_all(session: Session, prefix: str) -> tuple[dict[str, Any], int]:
    """Return a consistent snapshot of the permanent values under a prefix, and its revision.

    Pages are read at different revisions, so changes between the first and last page are replayed onto them.
    """
    found: dict[str, Any] = {}
    first = last = 0
    more, after = True, ""
    while more:
        page = await session.call("registry", "ls", prefix=prefix, after=after, limit=PAGE)
        found |= {item["key"]: item["value"] for item in page["items"] if "lease" not in item}
        last = page["revision"]
        first = first or last
        more = page.get("more", False)
        after = page["items"][-1]["key"] if page["items"] else ""
    while first < last:
        batch = await session.call("registry", "watch", prefix=prefix, from_revision=first + 1)
        for event in batch["events"]:
            if event["revision"] <= last:
                found.pop(event["key"], None)
                if event["type"] == "put" and "lease" not in event:
                    found[event["key"]] = event["value"]
        first = max(batch["to"], first)
    return dict(sorted(found.items())), last


def _check_absent(path: Path) -> None:
    from ...components.registry.administration import check_absent

    check_absent(path)


def _write_new(path: Path, text: str) -> None:
    from ...components.registry.administration import write_new

    write_new(path, text.encode())


@standalone_command("import", examples=["covey registry import app.yaml", "covey registry import app.yaml --dry-run"])
@click.argument("file")
@click.option("--dry-run", is_flag=True, help="Show the changes without applying them.")
def import_(file: str, dry_run: bool) -> int:
    """Import keys and values from an export file.

    Use - to read standard input. The whole file is validated first, and a truncated or altered export is refused.
    Keys that are not in FILE are left unchanged.

    Up to 2,000 changes and 2 MiB (on etcd, what its limits allow) are applied atomically; larger imports use several
    transactions. If one fails, rerun the command: keys that already have the right value are skipped.
    """
    from .file_formats import read_export

    wanted = read_export(file)

    async def ask(session: Session) -> Any:
        there: dict[str, Any] = {}
        for prefix in _prefixes(wanted):
            there |= (await read_all(session, prefix))[0]
        changes = {key: value for key, value in wanted.items() if key not in there or not _same(value, there[key])}
        data: dict[str, Any] = {
            "file": file,
            "dry_run": dry_run,
            "created": [key for key in changes if key not in there],
            "changed": [key for key in changes if key in there],
            "unchanged": len(wanted) - len(changes),
            "transactions": 0,
            "revision": None,
        }
        if not dry_run:
            await _write_all(session, changes, data)
        return data

    def text(data: dict[str, Any]) -> list[Block]:
        rows = [("create", key) for key in data["created"]] + [("change", key) for key in data["changed"]]
        count = f"{len(data['created'])} created, {len(data['changed'])} changed, {data['unchanged']} unchanged"
        if dry_run:
            would = count.replace("created", "to create").replace("changed", "to change")
            return [Table(("action", "key"), rows, "nothing would change"), would]
        at = f", revision {data['revision']}" if data["revision"] is not None else ""
        return [count + at]

    return run_query(ask, text, timeout=LONG)


def _prefixes(keys: dict[str, Any]) -> list[str]:
    """Return the keys' common prefix up to a slash, as a list that is empty if there are no keys."""
    if not keys:
        return []
    lowest, highest = min(keys), max(keys)  # what these two begin with, all begin with
    same = next((at for at, (a, b) in enumerate(zip(lowest, highest, strict=False)) if a != b), len(lowest))
    return [lowest[: lowest.rindex("/", 0, same) + 1]]


def _same(one: Any, other: Any) -> bool:
    """Compare as JSON, because Python treats True, 1 and 1.0 as equal."""
    import json

    return json.dumps(one) == json.dumps(other)


async def _write_all(session: Session, changes: dict[str, Any], data: dict[str, Any]) -> None:
    from ...components.registry.keys import pack_value

    items = [(key, value, len(key.encode()) + len(pack_value(key, value))) for key, value in changes.items()]
    most_keys, most_bytes = TRANSACTION_KEYS, TRANSACTION_BYTES
    done = 0
    while done < len(items):
        part: list[dict[str, Any]] = []
        size = 0
        for key, value, weight in items[done : done + most_keys]:
            if part and size + weight > most_bytes:
                break
            part.append({"op": "put", "key": key, "value": value})
            size += weight
        try:
            told = await session.call("registry", "txn", then=part)
        except CoveyError as problem:
            if isinstance(problem, TooLarge) and len(part) > 1:  # etcd has lower limits, set by its operator
                most_keys = len(part) // 2
                continue
            if done:
                print_note(f"{done} of {len(changes)} changes were written before this error:")
            raise
        done += len(part)
        data["transactions"] += 1
        data["revision"] = told["revision"]
        if done < len(changes) and sys.stderr.isatty():
            print_note(f"… {done} of {len(changes)}")


VERBS = [txn, export, import_]
