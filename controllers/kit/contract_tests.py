"""Contract tests generated from a description, for `contract(Gpu)` and `covey plugin test`.

Each test uses a fresh controller instance. Actions and definitions have side effects, so they are skipped unless the
author supplies their values.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ...errors import CoveyError, PluginError, Timeout
from ..api.base import Controller
from ..runtime.binding import BoundController, bind
from ..runtime.lifecycle import has_hooks
from ..runtime.rpc import CALL_DEADLINE
from ..schema.classes import Action, Attribute, ClassDescription
from ..schema.conformance import checked_definition, redact_attributes
from .harness import Harness, demand, is_dynamic, line_of, never_reported, trial

PAIRS = 3
"""Attempts to get two identical discoveries, since the host may change in between."""

MOST_READ = 50
"""Maximum number of resources read per class."""

BEHIND = {"string": "no-such-resource", "binary": "AAAA", "timestamp": "1970-01-01T00:00:00Z", "bool": False}
"""Key values, by type, that are unlikely to match a resource."""

NUMBERS = {"int32": 2**31 - 1, "uint32": 2**32 - 1, "int64": 2**63 - 1, "uint64": 2**64 - 1}

Given = Mapping[str, Mapping[str, Any]]
Check = Callable[["Contract"], Awaitable[None]]


class Skipped(Exception):
    """A skipped test. The message gives the reason."""


@dataclass(frozen=True)
class ContractTest:
    """One contract test, with a name such as `GpuDevice-read`."""

    name: str
    check: Check


@dataclass(frozen=True)
class Contract:
    """A controller and its test inputs: arguments by `CLASS.ACTION` and definitions by class."""

    controller: type[Controller]
    options: Mapping[str, Any]
    folder: str | Path
    actions: Given
    define: Given
    bound: BoundController | None
    problem: str = ""

    def promises(self) -> Iterator[ContractTest]:
        """Yield all tests, the most basic first."""
        yield ContractTest("description", _description)
        if self.bound is None:
            return
        yield ContractTest("discover", _discover)
        yield ContractTest("discover-again", _again)
        if has_hooks(self.controller):
            yield ContractTest("setup-teardown", _lifecycle)
        for one in self.bound.classes:
            yield from _of_class(one, self.bound)

    def keep(self, promise: ContractTest) -> None:
        """Run one test. Raises AssertionError or Skipped."""
        try:
            asyncio.run(self._kept(promise))
        except CoveyError as error:
            raise AssertionError(line_of(error)) from error

    async def _kept(self, promise: ContractTest) -> None:
        await promise.check(self)

    def life(self) -> Any:
        """Return a context manager for a fresh controller instance."""
        assert self.bound is not None
        return trial(self.bound, self.options, self.folder)


def contract_of(
    controller: type[Controller],
    options: Mapping[str, Any] | None = None,
    folder: str | Path = "",
    actions: Given | None = None,
    define: Given | None = None,
) -> Contract:
    """Return a controller's contract. If it does not match its description, that is one failing test."""
    bound, problem = None, ""
    try:
        bound = bind("", controller)
    except CoveyError as error:
        problem = line_of(error)
    return Contract(controller, options or {}, folder, actions or {}, define or {}, bound, problem)


def _of_class(one: ClassDescription, bound: BoundController) -> Iterator[ContractTest]:
    name = one.name
    if is_dynamic(one):
        yield ContractTest(f"{name}-read", lambda contract: _read(contract, one))
        yield ContractTest(f"{name}-read-what-is-not-there", lambda contract: _absent(contract, one))
        yield ContractTest(f"{name}-read-at-once", lambda contract: _at_once(contract, one))
    if bound.controller.define is not Controller.define and any(
        each.required or each.writable for each in one.attributes
    ):
        yield ContractTest(f"{name}-define", lambda contract: _define(contract, one))
    for action in one.actions:
        yield ContractTest(f"{name}-{action.name}", _running(one, action))


# --- looking --------------------------------------------------------------------------------------------------


async def _description(contract: Contract) -> None:
    """The class and its description say the same, and an object can be made."""
    if contract.bound is None:
        raise AssertionError(contract.problem)
    async with contract.life():
        pass


async def _discover(contract: Contract) -> None:
    """What is found is declared, has its key and the right types, and comes within the deadline."""
    async with contract.life() as life:
        await life.discover()
        demand(contract.controller, life.complaints)


async def _again(contract: Contract) -> None:
    """A second look, by the same object or after a restart, finds the same."""
    async with contract.life() as first, contract.life() as second:
        for other, how in ((first, "when repeated"), (second, "after a restart")):
            for _ in range(PAIRS):
                one, two = _stable(first, await first.discover()), _stable(other, await other.discover())
                if one == two:
                    break
            else:
                raise AssertionError(f"discover returns different results {how}: {_difference(one, two)}")


async def _lifecycle(contract: Contract) -> None:
    """The set-up and tear-down hooks succeed, and what is pushed in between matches the description."""
    async with contract.life() as life:
        await life.discover()
        await life.finish()
        demand(contract.controller, life.complaints)


async def _read(contract: Contract, cls: ClassDescription) -> None:
    """Every resource can be read, and every declared attribute is reported by one."""
    async with contract.life() as life:
        found = await _some(life, cls)
        for one in found:
            one["attributes"] = one["attributes"] | await life.read(one)
        demand(contract.controller, life.complaints + never_reported(cls, found))


async def _absent(contract: Contract, cls: ClassDescription) -> None:
    """A question about a resource that has gone is answered, or refused with an error of covey's."""
    key = {name: _behind(each) for name in cls.key if (each := cls.attribute(name))}
    async with contract.life() as life:
        try:
            await life.ask("read", cls=cls.name, key=key)
        except (PluginError, Timeout) as error:
            hint = "raise covey.Failed for a missing resource: it can disappear at any time"
            raise AssertionError(f"{line_of(error)}\n{hint}") from error
        except CoveyError:
            pass


async def _at_once(contract: Contract, cls: ClassDescription) -> None:
    """Questions that come at once, twice, or are given up halfway do each other no harm."""
    async with contract.life() as life:
        found = await _some(life, cls)
        given_up = [asyncio.ensure_future(life.read(one)) for one in found[:3]]
        await asyncio.sleep(0)
        for each in given_up:
            each.cancel()
        await asyncio.gather(*given_up, return_exceptions=True)
        await asyncio.gather(*(_read_when_free(life, one) for one in found[:3]))
        await asyncio.gather(*(life.read(one) for one in [*found, *found]))


async def _read_when_free(life: Harness, resource: Mapping[str, Any]) -> None:
    """Read a resource once its abandoned read has returned. Until then, reads fail with a timeout."""
    until = time.monotonic() + CALL_DEADLINE
    while True:
        try:
            await life.read(resource)
            return
        except Timeout:
            if time.monotonic() > until:
                raise
            await asyncio.sleep(0.01)


# --- doing ----------------------------------------------------------------------------------------------------


def _running(cls: ClassDescription, action: Action) -> Check:
    async def check(contract: Contract) -> None:
        """An action returns what it declares and can be repeated, because a request may be delivered twice."""
        place = f"{cls.name}.{action.name}"
        if place not in contract.actions:
            raise Skipped(f'may have side effects: enable it with actions={{"{place}": {{}}}}')
        async with contract.life() as life:
            for one in (await _some(life, cls))[:1]:
                about = {"cls": cls.name, "key": one["key"], "name": action.name}
                for _ in range(2):
                    await life.ask("action", **about, arguments=dict(contract.actions[place]))
            demand(contract.controller, life.complaints)

    return check


async def _define(contract: Contract, cls: ClassDescription) -> None:
    """What is defined is found, can be set to what it is, and is gone when it is undefined; each may come twice."""
    if cls.name not in contract.define:
        raise Skipped(f'creates a resource: give its key and attributes in define={{"{cls.name}": {{…}}}}')
    key, given = checked_definition(cls, contract.define[cls.name])
    about = {"cls": cls.name, "key": key}
    async with contract.life() as life:
        await life.ask("define", **about, values=given)
        try:
            await _or_refused(life.ask("define", **about, values=given))
            found = await _found(life, cls, key)
            assert found, f"{cls.name} {key} was defined but discover does not find it"
            said = found[0]["attributes"]
            shown = redact_attributes(cls, given)
            wrong = {name: value for name, value in said.items() if name in shown and value != shown[name]}
            assert not wrong, f"{cls.name} {key} was defined with {shown} but discover reports {wrong}"
            writable = {each.name: given[each.name] for each in cls.attributes if each.writable and each.name in given}
            if writable and contract.controller.set is not Controller.set:
                await life.ask("set", **about, values=writable)
        finally:
            await life.ask("undefine", **about)
        assert not await _found(life, cls, key), f"{cls.name} {key} was undefined but discover still finds it"
        await _or_refused(life.ask("undefine", **about))
        demand(contract.controller, life.complaints)


# --- helpers --------------------------------------------------------------------------------------------------


async def _some(life: Harness, cls: ClassDescription) -> list[dict[str, Any]]:
    found = [one for one in await life.discover() if one["class"] == cls.name][:MOST_READ]
    if not found:
        raise Skipped(f"there is no {cls.name} on this host")
    return found


async def _found(life: Harness, cls: ClassDescription, key: Mapping[str, Any]) -> list[dict[str, Any]]:
    return [one for one in await life.discover() if one["class"] == cls.name and one["key"] == key]


async def _or_refused(asked: Awaitable[Any]) -> None:
    """Wait for what may be refused, but not by a bug."""
    try:
        await asked
    except (PluginError, Timeout):
        raise
    except CoveyError:
        pass


def _behind(attribute: Attribute) -> Any:
    """Return a valid key value that is unlikely to exist."""
    limit = next((one for one in (*attribute.enum[::-1], attribute.max, attribute.min) if one is not None), None)
    return BEHIND.get(attribute.type, NUMBERS.get(attribute.type, 1e9)) if limit is None else limit


def _stable(life: Harness, found: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the persistent attributes of what was found: the others may change at any moment."""
    kinds = {(cls.name, each.name): each.kind for cls in life.bound.classes for each in cls.attributes}
    return {
        f"{one['class']} {one['key']}": {
            name: value for name, value in one["attributes"].items() if kinds[one["class"], name] == "persistent"
        }
        for one in found
    }


def _difference(one: Mapping[str, Any], two: Mapping[str, Any]) -> str:
    only = [f"{each} is gone" for each in one if each not in two] + [
        f"{each} is new" for each in two if each not in one
    ]
    both = [f"{each} was {one[each]}, then {two[each]}" for each in one if each in two and one[each] != two[each]]
    return "; ".join([*only, *both][:5])
