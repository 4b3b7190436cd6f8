"""A replicable database in memory, for failover tests on the virtual clock."""

import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from support.nodes.fake_packages import put_package

LEDGER = '''\
import uuid
from collections import defaultdict
from dataclasses import dataclass, field

import covey
from pydantic import BaseModel


class Options(BaseModel):
    shelf: str = ""  # Another one has another copy.
    label: str = ""


@dataclass
class Copy:
    role: str = "stopped"
    data_id: str = ""
    origin: str = ""
    term: int = 0
    rows: list = field(default_factory=list)
    upstream: str = ""
    wait_for: tuple = ()
    warnings: tuple = ()
    faults: dict = field(default_factory=dict)  # More fields of the status.
    promoted_by_hand: bool = False


copies, cut, loading, deaf = defaultdict(Copy), set(), set(), set()


def create(node, rows, role="stopped"):
    copies[node] = Copy(role, uuid.uuid4().hex, uuid.uuid4().hex, rows=list(rows))


def replicas(primary):
    """Bring the connected replicas up to date, and return them."""
    if copies[primary].role != "primary":
        return []
    connected = [copy for node, copy in list(copies.items()) if copy.upstream == primary and node not in cut]
    for copy in connected:
        copy.rows = list(copies[primary].rows)
    return connected


def write(node, row):
    """Return whether the write is acknowledged."""
    if copies[node].role != "primary":
        return False
    copies[node].rows.append(row)
    return set(copies[node].wait_for) <= {copy.data_id for copy in replicas(node)}


class Ledger(covey.Controller, covey.Replicable):
    options: Options
    replication = "synchronous"

    def describe(self):
        attributes = {"Name": {"type": "string", "kind": "persistent"}}
        ledger = {"version": 1, "key": ["Name"], "attributes": attributes, "replication": self.replication}
        return {"covey": 4, "classes": {"Ledger": ledger}}

    def discover(self):
        yield covey.Found("Ledger", key={"Name": "main"})

    def run(self, resource, action, arguments):
        raise covey.Unsupported(action)

    @property
    def copy(self):
        return copies[self.node.name + self.options.shelf]

    async def instance_status(self, resource):
        copy = self.copy
        is_loading = copy.role == "replica" and self.node.name in loading
        return covey.InstanceStatus(
            role=copy.role,
            data_id=copy.data_id,
            origin=copy.origin,
            term=copy.term,
            streaming=bool(copy.upstream) and copy in replicas(copy.upstream),
            position=None if copy.role == "stopped" or is_loading else (1, len(copy.rows)),
            streams={replica.data_id: len(replica.rows) for replica in replicas(self.node.name)},
            wait_for=copy.wait_for,
            warnings=copy.warnings + (self.options.label,) * bool(self.options.label),
            promoted_by_hand=copy.promoted_by_hand,
            **{"replayed": len(copy.rows) if copy.role == "replica" and not is_loading else None} | copy.faults,
        )

    async def start_instance(self, resource):
        self.copy.role = "replica"

    async def stop_instance(self, resource):
        self.copy.role, self.copy.upstream = "stopped", ""

    def source(self, primary):
        source = copies[primary.node]
        if source.role != "primary" or self.copy.origin not in ("", source.origin):
            raise covey.Failed("the primary does not respond")
        return source

    async def follow(self, resource, primary):
        rows = self.source(primary).rows
        if rows[: len(self.copy.rows)] != self.copy.rows:
            fork = next(index for index, row in enumerate(self.copy.rows) if rows[index : index + 1] != [row])
            raise covey.Diverged("it has other rows", fork=fork)
        self.copy.term, self.copy.upstream = primary.term, primary.node

    async def rejoin(self, resource, primary):
        source = self.source(primary)
        clone = Copy("stopped", uuid.uuid4().hex, source.origin, primary.term, list(source.rows))
        copies[self.node.name + self.options.shelf] = clone

    async def promote(self, resource, settings):
        await self.configure_primary(resource, settings)
        self.copy.role, self.copy.upstream = "primary", ""

    async def configure_primary(self, resource, settings):
        if self.node.name in deaf:
            raise covey.Failed("its files do not load")
        self.copy.term, self.copy.wait_for, self.copy.promoted_by_hand = settings.term, settings.wait_for, False
'''


def put_ledger(directory: Path) -> None:
    put_package(directory, "covey-ledger", {"covey_ledger/__init__.py": LEDGER}, {"ledger": "covey_ledger:Ledger"})


@pytest.fixture
def ledger(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    put_ledger(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield import_module("covey_ledger")
    del sys.modules["covey_ledger"]
