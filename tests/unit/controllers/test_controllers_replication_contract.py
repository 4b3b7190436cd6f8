"""`replication_contract` accepts a correct controller, and names the mistake of a broken one.

The database is a model in memory. Each running instance has a real process, so that it can be killed and suspended.
"""

import subprocess
import threading
import uuid
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import covey
import pytest
from covey.controllers.kit import replication_contract as contract_module
from covey.testing import InstanceDriver, replication_contract
from pydantic import BaseModel

pytestmark = pytest.mark.slow


@dataclass
class Database:
    data_id: str = ""
    origin: str = ""
    term: int = 0
    rows: list[int] = field(default_factory=list)
    process: subprocess.Popen[bytes] | None = None
    writable: bool = False
    source: str = ""
    wait_for: tuple[str, ...] = ()

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None


DATABASES: dict[str, Database] = {}
CHANGED = threading.Condition()


def replicas(address: str) -> list[Database]:
    return [database for database in DATABASES.values() if database.running and database.source == address]


class Options(BaseModel):
    address: str


class Correct(covey.Controller, covey.Replicable):
    options: Options

    @property
    def database(self) -> Database:
        return DATABASES[self.options.address]

    def describe(self) -> Any:
        attributes = {"Name": {"type": "string", "kind": "persistent"}}
        section = {"version": 1, "key": ["Name"], "attributes": attributes, "replication": "synchronous"}
        return {"covey": 4, "classes": {"Model": section}}

    def discover(self) -> Any:
        return [covey.Found("Model", key={"Name": "main"})]

    def instance_status(self, resource: covey.Resource) -> covey.InstanceStatus:
        database = self.database
        identity: Any = {"data_id": database.data_id, "origin": database.origin, "term": database.term}
        if not (database.process and database.running):
            return covey.InstanceStatus(role="stopped", **identity)
        return covey.InstanceStatus(
            role="primary" if database.writable else "replica",
            position=(0, len(database.rows)),
            streaming=bool(database.source),
            streams={replica.data_id: len(replica.rows) for replica in replicas(self.options.address)},
            wait_for=database.wait_for,
            pid=database.process.pid,
            **identity,
        )

    def start_instance(self, resource: covey.Resource) -> None:
        if not self.database.running:
            self.database.process = subprocess.Popen(["sleep", "600"])
            self.database.writable, self.database.source = False, ""

    def stop_instance(self, resource: covey.Resource) -> None:
        if self.database.process:
            self.database.process.kill()
            self.database.process.wait()

    def follow(self, resource: covey.Resource, primary: covey.Primary) -> None:
        rows = DATABASES[primary.address].rows
        if not set(self.database.rows) <= set(rows):
            raise covey.Diverged("the primary lacks a row")
        self.database.term, self.database.source, self.database.rows = primary.term, primary.address, list(rows)

    def rejoin(self, resource: covey.Resource, primary: covey.Primary) -> None:
        source = DATABASES[primary.address]
        DATABASES[self.options.address] = Database(uuid.uuid4().hex, source.origin, primary.term, list(source.rows))

    def promote(self, resource: covey.Resource, settings: covey.PrimarySettings) -> None:
        self.configure_primary(resource, settings)
        self.database.writable, self.database.source = True, ""

    def configure_primary(self, resource: covey.Resource, settings: covey.PrimarySettings) -> None:
        with CHANGED:
            self.database.term, self.database.wait_for = settings.term, settings.wait_for
            CHANGED.notify_all()


class Driver(InstanceDriver):
    timeout = 5.0
    enough = staticmethod(all)

    def options(self) -> dict[str, Any]:
        self.wipe()
        return {"address": self.address}

    def create(self) -> None:
        DATABASES[self.address] = Database(uuid.uuid4().hex, uuid.uuid4().hex)

    def write(self, row: int) -> None:
        database = DATABASES[self.address]
        if not database.writable:
            raise PermissionError("read-only")
        for copy in (database, *replicas(self.address)):
            copy.rows.append(row)
        stored = {replica.data_id for replica in replicas(self.address)}
        with CHANGED:
            CHANGED.wait_for(lambda: not database.wait_for or self.enough(each in stored for each in database.wait_for))

    def read(self) -> list[int]:
        return DATABASES[self.address].rows

    def wipe(self) -> None:
        DATABASES[self.address] = Database()


@pytest.fixture(autouse=True)
def model(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(contract_module, "BLOCKED_SECONDS", 0.2)
    yield
    assert not any(database.running for database in DATABASES.values())
    DATABASES.clear()


test_a_correct_controller_passes = replication_contract(Correct, Driver)


class StartsWritable(Correct):
    def start_instance(self, resource: covey.Resource) -> None:
        writable = self.database.writable
        super().start_instance(resource)
        self.database.writable = writable


class ResumesItsStream(Correct):
    def start_instance(self, resource: covey.Resource) -> None:
        source = self.database.source
        super().start_instance(resource)
        self.database.source = source


class ForgetsItsTerm(Correct):
    def stop_instance(self, resource: covey.Resource) -> None:
        super().stop_instance(resource)
        self.database.term = 0


class HidesALoss(Correct):
    def start_instance(self, resource: covey.Resource) -> None:
        super().start_instance(resource)
        del self.database.rows[1:]


class KeepsItsId(Correct):
    def rejoin(self, resource: covey.Resource, primary: covey.Primary) -> None:
        data_id = self.database.data_id
        super().rejoin(resource, primary)
        self.database.data_id = data_id or self.database.data_id


class NamesDataAfterTheNode(Correct):
    def instance_status(self, resource: covey.Resource) -> covey.InstanceStatus:
        self.database.data_id = self.node.name
        return super().instance_status(resource)


class DiscardsRows(Correct):
    def follow(self, resource: covey.Resource, primary: covey.Primary) -> None:
        self.database.rows = []
        super().follow(resource, primary)


class StoresTheTermOfADivergedPrimary(Correct):
    def follow(self, resource: covey.Resource, primary: covey.Primary) -> None:
        self.database.term = primary.term
        super().follow(resource, primary)


class ConfiguringPromotes(Correct):
    def configure_primary(self, resource: covey.Resource, settings: covey.PrimarySettings) -> None:
        super().configure_primary(resource, settings)
        self.database.writable = True


class PromotesWithoutWaiting(Correct):
    def promote(self, resource: covey.Resource, settings: covey.PrimarySettings) -> None:
        super().promote(resource, covey.PrimarySettings(settings.term))


class PromotesOnlyOnce(Correct):
    def promote(self, resource: covey.Resource, settings: covey.PrimarySettings) -> None:
        if self.database.writable:
            raise covey.Failed("it is not a replica")
        super().promote(resource, settings)


class NeverStops(Correct):
    def stop_instance(self, resource: covey.Resource) -> None: ...


class WaitsForAnyReplica(Driver):
    enough = staticmethod(any)


@pytest.mark.parametrize(
    ("broken", "promise", "message"),
    [
        (StartsWritable, "restart", "after start_instance, n1 must report {'role': 'replica'}"),
        (ResumesItsStream, "replica", "must report {'streaming': False}"),
        (ForgetsItsTerm, "restart", "while stopped, n1 must report .*'term': 2"),
        (HidesALoss, "crash", "with the same data id after a crash"),
        (KeepsItsId, "diverged", "rejoin must give the instance a new data id"),
        (NamesDataAfterTheNode, "identity", "without data"),
        (DiscardsRows, "diverged", "follow must raise Diverged"),
        (StoresTheTermOfADivergedPrimary, "diverged", "after Diverged"),
        (ConfiguringPromotes, "restart", "after configure_primary on a replica"),
        (PromotesWithoutWaiting, "wait-for", "the first commit after promote"),
        (PromotesOnlyOnce, "switchover", "it is not a replica"),
        (NeverStops, "hang", "must end an instance that hangs"),
        (WaitsForAnyReplica, "wait-for", "must wait for every replica"),
    ],
)
def test_a_broken_controller_fails(broken: Any, promise: str, message: str) -> None:
    parts = (Correct, broken) if issubclass(broken, Driver) else (broken, Driver)
    with pytest.raises((AssertionError, covey.Failed), match=message):
        replication_contract(*parts)(promise)
