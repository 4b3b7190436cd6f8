"""The controllers of the simulated hosts, written as a third party would write them."""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any

import covey
import pydantic

from .host import BROKEN, DATABASE_PREFIX, GOT_WRONG_VALUE, UNITS, WRONG_VALUE, Host

SLOW_CHANGE_SECONDS = 12.0
SLOW_SET_UP_SECONDS = 12.0

UNDISCOVERED = "undiscovered"
"""A key that no host has. A read of it sets the flag of this name."""

FOREIGN_HEADERS = "foreign-headers"
"""The flag of a host whose controller was called with other headers than the caller's."""

_NAME = {"type": "string", "kind": "persistent"}
_WRITABLE = {"kind": "persistent", "writable": True}

CLASSES = {
    "Unit": {
        "version": 1,
        "key": ["Name"],
        "attributes": {"Name": _NAME, "Running": {"type": "bool", "kind": "dynamic"}},
        "actions": {"Start": {"summary": "Start the unit."}, "Stop": {"summary": "Stop the unit."}},
        "poll": {"every": "1m"},
    },
    "Setting": {
        "version": 1,
        "key": ["Name"],
        "attributes": {
            "Name": _NAME,
            "Value": {"type": "uint32", "required": True, **_WRITABLE},
            "Groups": {"type": ["string"], "default": [], **_WRITABLE},
            "ReadOnly": {"type": "bool", "default": False, **_WRITABLE},
        },
        "discover": {"every": "30s"},
        "change_deadline": "20s",
    },
    "Server": {
        "version": 1,
        "key": ["Name"],
        "attributes": {"Name": _NAME},
        "actions": {"Reload": {"summary": "Read the settings and the files."}},
    },
    "Sensor": {
        "version": 1,
        "key": ["Name"],
        "attributes": {"Name": _NAME, "Level": {"type": "uint32", "kind": "dynamic"}},
        "actions": {
            "Calibrate": {"summary": "Take a few seconds, and change nothing."},
            "Bill": {"summary": "Check the headers.", "arguments": {"Tenant": {"type": "string"}}},
        },
        "poll": {"every": "5s"},
    },
}


def tenant_headers(tenant: str) -> dict[str, str]:
    return {"tenant": tenant} if tenant else {}


class SimulatedHost(covey.Controller):
    """Units for failover, settings to declare, a server that loads them, and a sensor."""

    def __init__(self) -> None:
        self._host = Host(Path(self.node.state))

    def describe(self) -> Any:
        return {"covey": 4, "classes": {name: body | {"format": 1} for name, body in CLASSES.items()}}

    @covey.discovery_deadline
    def discovery_seconds(self) -> float:
        return 2 * SLOW_SET_UP_SECONDS

    @covey.setup
    async def set_up(self) -> None:
        if self._host.has("slow-set-up"):
            await asyncio.sleep(SLOW_SET_UP_SECONDS)

    async def discover(self) -> list[covey.Found]:
        found = [covey.Found("Unit", key={"Name": unit}) for unit in UNITS]
        found.append(covey.Found("Sensor", key={"Name": self._host.name}))
        found.append(covey.Found("Server", key={"Name": "web"}))
        return found + self._find_settings("Setting")

    def _find_settings(self, cls: str) -> list[covey.Found]:
        found = []
        for name in self._host.setting_names():
            is_of_class = name.startswith(DATABASE_PREFIX) == (cls == "Database")
            if is_of_class and (values := self._host.read_setting(name)) is not None:
                found.append(covey.Found(cls, key={"Name": name}, **values))
        return found

    async def read(self, resource: covey.Resource) -> dict[str, Any]:
        name = resource.key["Name"]
        self._check_headers(resource)
        if name == UNDISCOVERED:
            self._host.set_flag(UNDISCOVERED, True)
        if resource.class_name == "Sensor":
            return {"Level": 99 if self._host.has("hot") else 20}
        if resource.class_name == "Unit":
            await self._wait_while(f"hung.{name}")
            return {"Running": self._host.runs(name)}
        return {}

    async def run(self, resource: covey.Resource, action: str, arguments: dict[str, Any]) -> None:
        unit = resource.key["Name"]
        self._check_headers(resource, arguments.get("Tenant", ""))
        if action == "Start":
            await self._start(unit)
        elif action == "Stop":
            await self._stop(unit)
        elif action == "Reload":
            self._reload()
        elif action == "Calibrate":
            await asyncio.sleep(5)

    async def define(self, resource: covey.Resource, values: dict[str, Any]) -> dict[str, Any]:
        return await self.set(resource, {name: value for name, value in values.items() if name != "Name"})

    async def set(self, resource: covey.Resource, values: dict[str, Any]) -> dict[str, Any]:
        """Write a setting in its normal form, and then load it, as a server's configuration is."""
        name = resource.key["Name"]
        self._check_headers(resource)
        if self._host.has("slow-changes"):
            await asyncio.sleep(SLOW_CHANGE_SECONDS)
        if self._host.has("changes-fail"):
            raise covey.Failed("the setting is locked")
        found = self._host.read_setting(name)
        stored = (found or {}) | values
        stored["Groups"] = sorted(stored.get("Groups", ()))
        event = "define" if found is None else "set"
        self._host.record(f"{event}-{BROKEN}" if BROKEN in values.get("Groups", ()) else event, name, "changes")
        if name == "follower" and values.get("Value") == WRONG_VALUE:
            self._host.set_flag(GOT_WRONG_VALUE, True)
        is_wrong = self._host.has(f"writes-wrong.{name}")
        self._host.write_setting(name, stored | {"Value": WRONG_VALUE} if is_wrong else stored)
        needs_load = stored != found or self._host.has(f"not-loaded.{name}")
        self._host.set_flag(f"not-loaded.{name}", needs_load and self._host.has("reload-fails"))
        if self._host.has("reload-fails"):
            raise covey.Failed("the reload failed")
        return stored

    async def undefine(self, resource: covey.Resource) -> None:
        name = resource.key["Name"]
        if resource.class_name == "Database":
            self._host.record("deletion", name, "attempts")
        if self._host.has("removal-fails"):
            raise covey.Failed("the setting is in use")
        if self._host.has("removal-ignored"):
            return
        if self._host.has(f"removal-hangs.{name}"):
            await self._hang_in_removal(name)
        self._host.record("undefine", name, "changes")
        self._host.remove_setting(name)

    async def _hang_in_removal(self, name: str) -> None:
        """Outlast the deadline, as a thread does that waits for a lock."""
        self._host.set_flag(f"removal-sent.{name}", True)
        while self._host.has(f"removal-hangs.{name}"):
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0.5)

    def _check_headers(self, resource: covey.Resource, tenant: str = "") -> None:
        if resource.headers != tenant_headers(tenant):
            self._host.set_flag(FOREIGN_HEADERS, True)

    def _reload(self) -> None:
        if self._host.has("action-fails"):
            raise covey.Failed("the server does not respond")
        self._host.record("reload", "web", "changes")
        self._host.load()

    async def _start(self, unit: str) -> None:
        await self._wait_while(f"start-hangs.{unit}")
        if unit == "broken" or self._host.has(f"cannot-start.{unit}") or not self._host.has("power"):
            raise covey.Failed(f"{unit} does not start")
        self._host.start_unit(unit)

    async def _stop(self, unit: str) -> None:
        await self._wait_while(f"stop-hangs.{unit}")
        if self._host.has(f"hung.{unit}"):
            self._host.record("failed-stop", unit)
            await self._wait_while(f"hung.{unit}")
        if self._host.runs(unit) and self._host.has(f"cannot-stop.{unit}"):
            self._host.record("failed-stop", unit)
            raise covey.Failed(f"{unit} does not stop")
        self._host.end_unit(unit, "stop")

    async def _wait_while(self, flag: str) -> None:
        while self._host.has(flag):  # noqa: ASYNC110 (another process ends the hang)
            await asyncio.sleep(0.5)


class DatabaseOptions(pydantic.BaseModel):
    timeout: int = 10


class SimulatedDatabases(SimulatedHost, covey.Restorable):
    """Settings that have rows. They have a controller of their own, so that its options concern no other step."""

    options: DatabaseOptions

    def describe(self) -> Any:
        return {"covey": 4, "classes": {"Database": CLASSES["Setting"] | {"format": 1}}}

    async def discover(self) -> list[covey.Found]:
        return self._find_settings("Database")

    async def save(self, resource: covey.Resource, point: str) -> None:
        self._host.save_copy(resource.key["Name"], point)

    async def has_removal_copy(self, resource: covey.Resource) -> bool:
        return self._host.read_copy(resource.key["Name"], "removal") is not None

    async def restore(self, resource: covey.Resource, point: str) -> dict[str, Any] | None:
        """Replace the database by an empty one, and then load the rows."""
        name = resource.key["Name"]
        if (copy := self._host.read_copy(name, point)) is None:
            await self.undefine(resource)
            return None
        self._host.record("restoration", name, "attempts")
        self._host.remove_setting(name)
        self._host.write_setting(name, copy["values"])
        if self._host.has("restore-fails"):
            raise covey.Failed("the rows cannot be loaded")
        self._host.add_rows(name, copy["rows"])
        return dict(copy["values"])
