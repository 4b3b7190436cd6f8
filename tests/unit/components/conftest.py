"""A test rig for the Resource Manager's state machine, with a virtual clock and an in-memory registry."""

from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import pytest
from covey.bus.machine import Address, Asked, Effect, Notify, Received, Reply, Send
from covey.components.management.alerts.conditions.transitions import track_alerts
from covey.components.resources import messages
from covey.components.resources.machine import ResourcesMachine
from covey.components.resources.settings import Settings
from covey.controllers.schema.classes import Attribute, ClassDescription, resource_id, to_wire
from covey.errors import CoveyError

TIMESTAMP = "2026-03-01T12:00:00Z"


def disk_class(**changes: Any) -> ClassDescription:
    """Return a class with a key, a persistent, a dynamic and two sensitive attributes."""
    fields: dict[str, Any] = {
        "name": "Disk",
        "version": 1,
        "controller": "disks",
        "key": ("Slot",),
        "attributes": (
            Attribute(name="Slot", type="uint32", kind="persistent"),
            Attribute(name="Model", type="string", kind="persistent"),
            Attribute(name="Pin", type="string", kind="persistent", sensitive=True),
            Attribute(name="Used", type="float64", kind="dynamic"),
            Attribute(name="Token", type="string", kind="dynamic", sensitive=True),
        ),
        "discover_every": 300.0,
        "poll_every": 30.0,
    }
    return ClassDescription(**{**fields, **changes})


def format_time(now: float) -> str:
    """Return the wall clock at a time on the rig's clock."""
    return (datetime(2026, 3, 1, tzinfo=UTC) + timedelta(seconds=now)).isoformat()


def as_received(result: Any) -> Any:
    """Return a reply as a caller on the bus gets it: an error, or plain data."""
    return result if isinstance(result, CoveyError) else msgspec.msgpack.decode(msgspec.msgpack.encode(result))


class Registry:
    """Values with their revisions. It handles `ReadStored` and `Write`, and deduplicates writes like the real one."""

    def __init__(self) -> None:
        self.values: dict[str, tuple[dict[str, Any], int]] = {}
        self.revision = 0
        self.writes: list[messages.Write] = []
        self._responses: dict[str, messages.Written] = {}

    def put(self, key: str, value: dict[str, Any]) -> None:
        self.revision += 1
        self.values[key] = (value, self.revision)

    def respond(self, call: messages.ReadStored | messages.Write) -> messages.StoredItems | messages.Written:
        if isinstance(call, messages.ReadStored):
            items = [(key, *entry) for key, entry in sorted(self.values.items()) if key.startswith(call.prefix)]
            return messages.StoredItems(call.id, tuple(items))
        if call.id not in self._responses:
            succeeded = all(self.values.get(key, (None, 0))[1] == revision for key, revision in call.compare)
            if succeeded:
                self.writes.append(call)
                self.revision += 1
                self.values.update({key: (value, self.revision) for key, value in call.puts})
                for key in call.deletes:
                    del self.values[key]
            self._responses[call.id] = messages.Written(call.id, succeeded, self.revision)
        return self._responses[call.id]


class Rig:
    """Steps the machine. The test responds for the controllers, and for the registry unless that does so itself."""

    def __init__(self, settings: Settings | None = None, node: int = 1, token: str = "run") -> None:
        self.machine = ResourcesMachine(node, token, settings, format_time)
        track_alerts(self.machine)
        self.registry = Registry()
        self.registry_responds = True
        self.now = 100.0
        self.calls: list[tuple[str, messages.Describe | messages.Discover | messages.Read | messages.Change]] = []
        self.pending_registry_calls: list[messages.ReadStored | messages.Write] = []
        self.notifications: list[tuple[str, Any]] = []
        self.sent: list[Send] = []
        self.replies: dict[int, Any] = {}

    @staticmethod
    def disk(slot: Any, **attributes: Any) -> dict[str, Any]:
        return {"class": "Disk", "key": {"Slot": slot}, "attributes": attributes}

    disk_class = staticmethod(disk_class)

    def feed(self, input: Any = None) -> list[Effect]:
        effects = self.machine.step(self.now, input)
        if self.machine.deadline == 0.0:  # The driver steps again as soon as no further input is waiting.
            effects += self.machine.step(self.now)
        self.machine.check_invariants()
        for effect in effects:
            if isinstance(effect, Reply):
                assert effect.request not in self.replies, "each request gets one reply"
                self.replies[effect.request] = as_received(effect.result)
            elif isinstance(effect, Notify):
                self.notifications.append((effect.what, effect.body))
            elif isinstance(effect, Send):
                self._handle_send(effect)
        return effects

    def advance(self, seconds: float) -> None:
        """Advance the clock, and step the machine at each of its deadlines."""
        until = self.now + seconds
        for _ in range(10_000):
            deadline = self.machine.deadline
            if deadline is None or deadline > until:
                break
            self.now = max(self.now, deadline)
            self.feed()
        else:
            raise AssertionError("the machine's deadline does not advance")
        self.now = until

    def request(self, number: int, query: object) -> Any:
        self.feed(Asked(number, query))
        return self.replies.get(number)

    def boot(self, *names: str) -> None:
        self.feed(messages.RegistryOpened())
        self.feed(messages.ControllersListed(tuple(messages.ControllerEntry(name) for name in names)))

    def pop_call(self, name: str, kind: type[Any]) -> Any:
        """Remove and return the oldest call of that type to a controller."""
        for index, (controller, call) in enumerate(self.calls):
            if controller == name and isinstance(call, kind):
                del self.calls[index]
                return call
        raise AssertionError(f"no {kind.__name__} was sent to {name}: {self.calls}")

    def count(self, name: str, kind: type[Any]) -> int:
        return sum(controller == name and isinstance(call, kind) for controller, call in self.calls)

    def receive(self, name: str, message: Any) -> None:
        self.feed(Received(Address(f"controller.{name}"), message))

    def describe(self, name: str = "disks", *classes: ClassDescription) -> None:
        descriptions = tuple(to_wire(description) for description in classes or (disk_class(),))
        self.receive(name, messages.Described(self.pop_call(name, messages.Describe).id, descriptions))

    def finish_discovery(self, *resources: Any, name: str = "disks", at: str = TIMESTAMP) -> None:
        self.receive(name, messages.Discovered(self.pop_call(name, messages.Discover).id, resources, at))

    def fail(self, kind: type[Any], name: str = "disks", reason: str = "boom", code: str = "plugin.failed") -> None:
        self.receive(name, messages.CallFailed(self.pop_call(name, kind).id, code, reason))

    def change(self, number: int, operation: Any, slot: int | None = 0, name: str = "disks", **fields: Any) -> Any:
        """Request a change of the disk in a slot. Return the controller call, the error, or None if it is queued."""
        identity = resource_id(self.machine.node, {"Slot": slot}) if slot is not None else ""
        error = self.request(number, messages.ChangeRequest(operation, "Disk", identity, **fields))
        return error or (self.pop_call(name, messages.Change) if self.count(name, messages.Change) else None)

    def finish_change(self, call: messages.Change, name: str = "disks", at: str = TIMESTAMP, **fields: Any) -> None:
        self.receive(name, messages.Changed(call.id, at, **fields))

    def states(self) -> dict[str, tuple[str, str]]:
        return {name: (supervisor.state, supervisor.reason) for name, supervisor in self.machine.controllers.items()}

    def flush_registry(self) -> None:
        pending, self.pending_registry_calls = self.pending_registry_calls, []
        for call in pending:
            self.feed(Received(Address("registry"), self.registry.respond(call)))

    def stored(self) -> dict[str, Any]:
        """Return the stored attributes of each slot, or "gone"."""
        values = [value for key, (value, _) in self.registry.values.items() if key.startswith(messages.PREFIX)]
        return {value["key"]["Slot"]: "gone" if value["gone"] else value["attributes"] for value in values}

    def _handle_send(self, effect: Send) -> None:
        message = effect.message
        if isinstance(message, messages.ReadStored | messages.Write):
            self.pending_registry_calls.append(message)
            if self.registry_responds:
                self.flush_registry()
        elif isinstance(message, messages.Describe | messages.Discover | messages.Read | messages.Change):
            self.calls.append((effect.to.service.removeprefix("controller."), message))
        else:
            self.sent.append(effect)


@pytest.fixture
def rig() -> Rig:
    return Rig()


@pytest.fixture(scope="session")
def new_rig() -> type[Rig]:
    return Rig
