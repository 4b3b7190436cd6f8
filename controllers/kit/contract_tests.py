"""Contract tests generated from a description, for `contract(Gpu)` and `covey plugin test`.

Each test uses a fresh controller instance. Actions and definitions have side effects, so they are skipped unless the
author supplies their values. A resource that the author supplied is defined for each test that needs one,
after those of the classes that it depends on, and they are removed in the opposite order.
"""

import asyncio
import operator
import warnings
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from covey.bus.polling import Poll
from covey.bus.virtual_clock import run_in_real_time
from covey.controllers.api.abilities import Restorable
from covey.controllers.api.base import Controller, Node
from covey.controllers.runtime.binding import BoundController, bind
from covey.controllers.runtime.lifecycle import has_hooks
from covey.controllers.runtime.rpc import CALL_TIMEOUT_SECONDS
from covey.controllers.schema.classes import Action, Attribute, ClassDescription
from covey.controllers.schema.conformance import checked_changes, checked_definition, redact_attributes
from covey.errors import CoveyError, OtherKey, PluginError, Timeout

from .harness import (
    MAX_PAUSED_SECONDS,
    Harness,
    assert_no_problems,
    format_covey_error,
    is_dynamic,
    never_reported,
    open_harness,
)

MAX_DISCOVERY_ATTEMPTS = 3
"""Attempts to get two identical discoveries, since the host may change in between."""

MAX_RESOURCES_READ = 50
"""Maximum number of resources read per class."""

LOOK_INTERVAL_SECONDS = 0.1
"""The first pause between the discoveries that wait for a change. Each further one is half as long again."""

ABSENT_KEY_VALUES = {"string": "no-such-resource", "binary": "AAAA", "timestamp": "1970-01-01T00:00:00Z", "bool": False}
"""Key values, by type, that are unlikely to match a resource."""

ABSENT_KEY_NUMBERS = {"int32": 2**31 - 1, "uint32": 2**32 - 1, "int64": 2**63 - 1, "uint64": 2**64 - 1}

Inputs = Mapping[str, Mapping[str, Any]]
Definitions = Mapping[str, Mapping[str, Any] | Sequence[Mapping[str, Any]]]
"""For each class, the key and attributes of one resource or of several."""
Check = Callable[["Contract"], Coroutine[Any, Any, None]]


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
    actions: Inputs
    define: Inputs
    bound: BoundController | None
    problem: str = ""
    node: Node | None = None
    set: Inputs = field(default_factory=dict)
    further: Mapping[str, Sequence[Mapping[str, Any]]] = field(default_factory=dict)
    """By class, the definitions after the one in `define`. Only the test of concurrent removals uses them."""

    def promises(self) -> Iterator[ContractTest]:
        """Yield all tests, the most basic first."""
        yield ContractTest("description", _check_description)
        if self.bound is None:
            return
        yield ContractTest("discover", _check_discovery)
        yield ContractTest("discover-again", _check_discovery_is_stable)
        if has_hooks(self.controller):
            yield ContractTest("setup-teardown", _check_lifecycle)
        for cls in self.in_order(self.bound.classes):
            is_definable = self.controller.define is not Controller.define or cls.name in self.define
            yield from _tests_for_class(cls, is_definable)
            if cls.name in self.set:
                yield ContractTest(f"{cls.name}-set", partial(_check_set, cls=cls))

    def keep(self, test: ContractTest) -> None:
        """Run one test. Raises AssertionError or Skipped."""
        try:
            run_in_real_time(test.check(self))
        except CoveyError as error:
            raise AssertionError(format_covey_error(error)) from error

    def in_order(self, classes: Iterable[ClassDescription]) -> list[ClassDescription]:
        """Return some classes and those of this controller that they depend on, each after its dependencies."""
        ordered = []
        visited = set()

        def visit(name: str) -> None:
            cls = self.bound.description.get(name) if self.bound else None
            if cls is None or name in visited:
                return
            visited.add(name)
            for dependency in cls.depends:
                visit(dependency)
            ordered.append(cls)

        for each in classes:
            visit(each.name)
        return ordered

    @asynccontextmanager
    async def open_harness(self) -> AsyncIterator[Harness]:
        """Create a fresh controller instance."""
        assert self.bound is not None
        async with open_harness(self.bound, self.options, self.folder, self.node) as harness:
            harness.patience = MAX_PAUSED_SECONDS
            yield harness


def contract_of(
    controller: type[Controller],
    options: Mapping[str, Any] | None = None,
    folder: str | Path = "",
    actions: Inputs | None = None,
    define: Definitions | None = None,
    node: Node | None = None,
    set: Inputs | None = None,
) -> Contract:
    """Return a controller's contract. If it does not match its description, that is one failing test."""
    bound, problem = None, ""
    try:
        bound = bind("", controller)
    except CoveyError as error:
        problem = format_covey_error(error)
    lists = {cls: [given] if isinstance(given, Mapping) else given for cls, given in (define or {}).items()}
    first = {cls: given[0] for cls, given in lists.items() if given}
    further = {cls: given[1:] for cls, given in lists.items()}
    options = options or {}
    actions = actions or {}
    return Contract(controller, options, folder, actions, first, bound, problem, node, set or {}, further)


def _tests_for_class(cls: ClassDescription, is_definable: bool) -> Iterator[ContractTest]:
    name = cls.name
    if is_dynamic(cls):
        yield ContractTest(f"{name}-read", partial(_check_read, cls=cls))
        yield ContractTest(f"{name}-read-what-is-not-there", partial(_check_read_of_absent_resource, cls=cls))
        yield ContractTest(f"{name}-read-at-once", partial(_check_concurrent_reads, cls=cls))
    if is_definable:
        yield ContractTest(f"{name}-define", partial(_check_define, cls=cls))
        yield ContractTest(f"{name}-undefine-at-once", partial(_check_concurrent_removals, cls=cls))
    if cls.is_restorable:
        yield ContractTest(f"{name}-save-restore", partial(_check_restore, cls=cls))
        yield ContractTest(f"{name}-restore-again", partial(_check_repeated_restore, cls=cls))
        yield ContractTest(f"{name}-has-removal-copy", partial(_check_removal_copy, cls=cls))
    if cls.is_previewable:
        yield ContractTest(f"{name}-preview-changes-nothing", partial(_check_preview, cls=cls))
    for action in cls.actions:
        yield ContractTest(f"{name}-{action.name}", partial(_check_action, cls=cls, action=action))


# --- checks without side effects ------------------------------------------------------------------------------


async def _check_description(contract: Contract) -> None:
    """The controller matches its description and can be instantiated."""
    if contract.bound is None:
        raise AssertionError(contract.problem)
    async with contract.open_harness() as harness:
        classes = harness.bound.classes
    for method, inputs in (("define", contract.define), ("set", contract.set)):
        for name in sorted(inputs.keys() - {cls.name for cls in contract.bound.classes}):
            message = f"{method} of {name} was requested but not run: no description file has that class"
            warnings.warn(message, stacklevel=1)
    tested = {f"{cls.name}.{action.name}" for cls in contract.bound.classes for action in cls.actions}
    for name in sorted(contract.actions.keys() - tested):
        is_declared = any(name == f"{cls.name}.{action.name}" for cls in classes for action in cls.actions)
        reason = "only those of a description file are tested" if is_declared else "it is not declared"
        warnings.warn(f"the action {name} was requested but not run: {reason}", stacklevel=1)


async def _check_discovery(contract: Contract) -> None:
    """Discovery finishes in time, and each resource has a declared class, its key and the right types."""
    async with contract.open_harness() as harness:
        await harness.discover()
        assert_no_problems(contract.controller, harness.problems)


async def _check_discovery_is_stable(contract: Contract) -> None:
    """A second discovery, by the same instance or after a restart, finds the same resources."""
    async with contract.open_harness() as first, contract.open_harness() as second:
        for other, how in ((first, "when repeated"), (second, "after a restart")):
            for _ in range(MAX_DISCOVERY_ATTEMPTS):
                before, after = (
                    _persistent_attributes(first, await first.discover()),
                    _persistent_attributes(other, await other.discover()),
                )
                if before == after:
                    break
            else:
                raise AssertionError(f"discover returns different results {how}: {_describe_difference(before, after)}")


async def _check_lifecycle(contract: Contract) -> None:
    """The set-up and tear-down hooks succeed, and what is pushed in between matches the description."""
    async with contract.open_harness() as harness:
        await harness.discover()
        await harness.finish()
        assert_no_problems(contract.controller, harness.problems)


async def _check_read(contract: Contract, cls: ClassDescription) -> None:
    """Every resource can be read, and every declared attribute is reported for at least one."""
    async with contract.open_harness() as harness, _resources_or_skip(contract, harness, cls) as resources:
        for resource in resources:
            resource["attributes"] = resource["attributes"] | await harness.read(resource)
        assert_no_problems(contract.controller, harness.problems + never_reported(cls, resources))


async def _check_read_of_absent_resource(contract: Contract, cls: ClassDescription) -> None:
    """Reading a resource that does not exist returns a result or raises a deliberate covey error."""
    key = {name: _absent_key_value(attribute) for name in cls.key if (attribute := cls.attribute(name))}
    async with contract.open_harness() as harness:
        try:
            await _allow_refusal(harness.call("read", cls=cls.name, key=key))
        except (PluginError, Timeout) as error:
            hint = "raise covey.Failed for a missing resource: it can disappear at any time"
            raise AssertionError(f"{format_covey_error(error)}\n{hint}") from error


async def _check_concurrent_reads(contract: Contract, cls: ClassDescription) -> None:
    """Concurrent, repeated and abandoned reads do not interfere with each other."""
    async with contract.open_harness() as harness, _resources_or_skip(contract, harness, cls) as resources:
        abandoned = [asyncio.ensure_future(harness.read(resource)) for resource in resources[:3]]
        await asyncio.sleep(0)
        for task in abandoned:
            task.cancel()
        await asyncio.gather(*abandoned, return_exceptions=True)
        await asyncio.gather(*(_read_when_free(harness, resource) for resource in resources[:3]))
        await asyncio.gather(*(harness.read(resource) for resource in [*resources, *resources]))


async def _read_when_free(harness: Harness, resource: Mapping[str, Any]) -> None:
    """Read a resource once its abandoned read has returned. Until then, reads fail with a timeout."""
    async for poll in Poll(0.01, timeout=CALL_TIMEOUT_SECONDS):
        try:
            await harness.read(resource)
            return
        except Timeout:
            if not poll.seconds_left:
                raise


# --- checks with side effects ---------------------------------------------------------------------------------


async def _check_action(contract: Contract, cls: ClassDescription, action: Action) -> None:
    """An action returns what it declares and can be repeated, as its caller may do after a timeout."""
    action_name = f"{cls.name}.{action.name}"
    if action_name not in contract.actions:
        raise Skipped(f'may have side effects: enable it with actions={{"{action_name}": {{}}}}')
    try:
        async with contract.open_harness() as harness, _resources_or_skip(contract, harness, cls) as resources:
            target = {"cls": cls.name, "key": resources[0]["key"], "name": action.name}
            for _ in range(2):
                await harness.call("action", **target, arguments=dict(contract.actions[action_name]))
            assert_no_problems(contract.controller, harness.problems)
    except Skipped as reason:
        warnings.warn(f"the action {action_name} was requested but not run: {reason}", stacklevel=1)
        raise


async def _check_define(contract: Contract, cls: ClassDescription) -> None:
    """A defined resource is discovered, accepts its own values and is gone once undefined. Requests may repeat."""
    key, values = _definition_or_skip(contract, cls)
    target = {"cls": cls.name, "key": key}
    async with contract.open_harness() as harness, _dependencies(contract, harness, cls):
        async with _defined(harness, cls, key, values) as returned:
            await _allow_refusal(harness.call("define", **target, values=values))
            expected = _expected_values(cls, values, returned)
            found = await _discover_until(harness, cls, key, partial(_has_values, expected))
            assert found, _not_found_message(cls, key)
            mismatches = _mismatches(expected, found[0])
            assert not mismatches, f"{cls.name} {key} was defined with {expected} but discover reports {mismatches}"
            writable = {
                each.name: values[each.name] for each in cls.attributes if each.writable and each.name in values
            }
            if writable and contract.controller.set is not Controller.set:
                await _set_twice(harness, cls, key, writable)
        await _allow_refusal(harness.call("undefine", **target))
        assert_no_problems(contract.controller, harness.problems)


async def _check_concurrent_removals(contract: Contract, cls: ClassDescription) -> None:
    """Each of several concurrent removals takes effect, or is refused. A node sends them at once."""
    definitions = [_definition_or_skip(contract, cls)]
    definitions += [checked_definition(cls, each) for each in contract.further.get(cls.name, ())]
    if len(definitions) == 1:
        raise Skipped(f'creates several resources: give a list in define={{"{cls.name}": [{{…}}, {{…}}]}}')
    async with contract.open_harness() as harness, _dependencies(contract, harness, cls), AsyncExitStack() as stack:
        for key, values in definitions:
            await _require_absent(harness, cls, key)
            stack.push_async_callback(_remove_if_present, harness, cls, key)
            await harness.call("define", cls=cls.name, key=key, values=values)
            assert await _discover_until(harness, cls, key, bool), _not_found_message(cls, key)
        removals = [harness.call("undefine", cls=cls.name, key=key) for key, _ in definitions]
        outcomes = await asyncio.gather(*removals, return_exceptions=True)
        for (key, _), outcome in zip(definitions, outcomes, strict=True):
            if isinstance(outcome, PluginError | Timeout):
                raise outcome
            if not isinstance(outcome, BaseException):
                hint = "lock what the calls share, or use @covey.single_threaded"
                remaining = await _discover_until(harness, cls, key, operator.not_)
                assert not remaining, f"{cls.name} {key} was undefined together with others, but still exists ({hint})"


async def _remove_if_present(harness: Harness, cls: ClassDescription, key: Mapping[str, Any]) -> None:
    if await _discover_by_key(harness, cls, key):
        await harness.call("undefine", cls=cls.name, key=key)
        await _discover_until(harness, cls, key, operator.not_)


async def _check_set(contract: Contract, cls: ClassDescription) -> None:
    """Values that were set are discovered, and a second `set` changes nothing."""
    values = checked_changes(cls, contract.set[cls.name])
    async with contract.open_harness() as harness, _resources_or_skip(contract, harness, cls) as resources:
        await _set_twice(harness, cls, resources[0]["key"], values)
        assert_no_problems(contract.controller, harness.problems)


async def _check_restore(contract: Contract, cls: ClassDescription) -> None:
    """A removal is undone, even after a restart, and restoring the original of a new resource removes it."""
    key, values = _definition_or_skip(contract, cls)
    async with AsyncExitStack() as stack:
        if _definable_dependencies(contract, cls):  # They must outlast the restart, so they get their own instance.
            keeper = await stack.enter_async_context(contract.open_harness())
            await stack.enter_async_context(_dependencies(contract, keeper, cls))
        async with contract.open_harness() as harness:
            await _require_absent(harness, cls, key)
            await harness.save(cls.name, key, "original")
            async with _defined(harness, cls, key, values):
                before = _persistent_attributes(harness, await _discover_by_key(harness, cls, key))
                await harness.save(cls.name, key, "removal")
        async with contract.open_harness() as harness:
            await _restore_twice(harness, cls, key, before)
            assert_no_problems(contract.controller, harness.problems)


async def _restore_twice(
    harness: Harness, cls: ClassDescription, key: Mapping[str, Any], saved: dict[str, Any]
) -> None:
    """Restore a removed resource, and then its original, which did not exist."""
    target = {"cls": cls.name, "key": key}
    try:
        for _ in range(2):
            returned = (await harness.call("restore", **target, point="removal"))["attributes"]
            after = _persistent_attributes(harness, await _discover_until(harness, cls, key, bool))
            assert after == saved, f"restore did not undo the removal: {_describe_difference(saved, after)}"
            assert returned is not None, "restore must return the attributes of a resource that exists"
        for _ in range(2):
            returned = (await harness.call("restore", **target, point="original"))["attributes"]
            is_gone = returned is None and not await _discover_until(harness, cls, key, operator.not_)
            assert is_gone, f"{cls.name} {key} did not exist when it was saved, so restore must remove it"
    finally:
        await _allow_refusal(harness.call("undefine", **target))


async def _check_repeated_restore(contract: Contract, cls: ClassDescription) -> None:
    """A copy outlasts its restoration, since a node repeats one that has failed or has been undone."""
    key, values = _definition_or_skip(contract, cls)
    target = {"cls": cls.name, "key": key}
    async with contract.open_harness() as harness, _dependencies(contract, harness, cls):

        async def require_restored(situation: str) -> None:
            await harness.call("restore", **target, point="removal")
            found = await _discover_until(harness, cls, key, lambda it: _persistent_attributes(harness, it) == saved)
            after = _persistent_attributes(harness, found)
            assert after == saved, f"restore did not work {situation}: {_describe_difference(saved, after)}"

        async with _defined(harness, cls, key, values):
            saved = _persistent_attributes(harness, await _discover_by_key(harness, cls, key))
            await harness.save(cls.name, key, "removal")
            for situation in ("after a removal", "a second time with the same copy"):
                await harness.call("undefine", **target)
                await _discover_until(harness, cls, key, operator.not_)
                await require_restored(situation)
        assert_no_problems(contract.controller, harness.problems)


async def _check_removal_copy(contract: Contract, cls: ClassDescription) -> None:
    """The controller reports a copy for a removal from when it is saved, also after its restoration and a restart."""
    if getattr(contract.controller, "has_removal_copy", None) is Restorable.has_removal_copy:
        raise Skipped("has_removal_copy() is not implemented, so plans mark each deletion as irreversible")
    key, values = _definition_or_skip(contract, cls)

    async def require(harness: Harness, expected: bool, situation: str) -> None:
        returned = await harness.has_removal_copy(cls.name, key)
        assert returned is expected, f"has_removal_copy returned {returned} {situation}"

    async with contract.open_harness() as harness, _dependencies(contract, harness, cls):
        await _require_absent(harness, cls, key)
        await harness.save(cls.name, key, "removal")
        await require(harness, False, "although the resource did not exist when it was saved")
        async with _defined(harness, cls, key, values):
            await harness.save(cls.name, key, "removal")
            await require(harness, True, "after save")
            await harness.call("restore", cls=cls.name, key=key, point="removal")
    async with contract.open_harness() as harness:
        await require(harness, True, "after a restoration, a removal and a restart")


async def _check_preview(contract: Contract, cls: ClassDescription) -> None:
    """A preview finds a resource that exists, and changes nothing, whether it is of a change or of a removal."""
    async with contract.open_harness() as harness, _resources_or_skip(contract, harness, cls) as resources:
        key = resources[0]["key"]
        before = _persistent_attributes(harness, await _discover_by_key(harness, cls, key))
        values = checked_changes(cls, contract.set[cls.name]) if cls.name in contract.set else {}
        for is_removal in (False, True):
            preview = await harness.preview(cls.name, key, values, is_removal)
            assert preview.attributes is not None, f"preview says that {cls.name} {key} does not exist"
        after = _persistent_attributes(harness, await _discover_by_key(harness, cls, key))
        assert after == before, f"preview changed the resource: {_describe_difference(before, after)}"


async def _set_twice(harness: Harness, cls: ClassDescription, key: Mapping[str, Any], values: dict[str, Any]) -> None:
    """A node repeats `set` after a failure or a crash, and whenever a discovery shows other values."""
    states = []
    for _ in range(2):
        returned = (await harness.call("set", cls=cls.name, key=key, values=values))["attributes"]
        expected = _expected_values(cls, values, returned)
        found = await _discover_until(harness, cls, key, partial(_has_values, expected))
        assert found, f"{cls.name} {key} was set but discover does not find it"
        states.append(_persistent_attributes(harness, found))
    assert states[0] == states[1], f"a second set changed the resource: {_describe_difference(*states)}"
    mismatches = _mismatches(expected, found[0])
    assert not mismatches, f"{cls.name} {key} was set to {expected} but discover reports {mismatches}"


# --- helpers --------------------------------------------------------------------------------------------------


@asynccontextmanager
async def _resources_or_skip(
    contract: Contract, harness: Harness, cls: ClassDescription
) -> AsyncIterator[list[dict[str, Any]]]:
    """Yield resources to test. The one that the author supplied comes first, so actions spare the others."""
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(_dependencies(contract, harness, cls))
        key = None
        if cls.name in contract.define:
            key, values = _definition_or_skip(contract, cls)
            await stack.enter_async_context(_defined(harness, cls, key, values))
        resources = [resource for resource in await harness.discover() if resource["class"] == cls.name]
        resources.sort(key=lambda resource: resource["key"] != key)
        if key is not None:
            assert resources and resources[0]["key"] == key, _not_found_message(cls, key)
        if not resources:
            raise Skipped(f"there is no {cls.name} on this host")
        yield resources[:MAX_RESOURCES_READ]


def _definition_or_skip(contract: Contract, cls: ClassDescription) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the key and the values of the resource that the author supplied, if the tests can remove it again."""
    if cls.name not in contract.define:
        raise Skipped(f'creates a resource: give its key and attributes in define={{"{cls.name}": {{…}}}}')
    for method in ("define", "undefine"):
        if getattr(contract.controller, method) is getattr(Controller, method):
            reason = f"{contract.controller.__name__} does not implement {method}()"
            warnings.warn(f"define of {cls.name} was requested but not run: {reason}", stacklevel=1)
            raise Skipped(reason)
    return checked_definition(cls, contract.define[cls.name])


def _definable_dependencies(contract: Contract, cls: ClassDescription) -> list[ClassDescription]:
    return [each for each in contract.in_order([cls]) if each.name != cls.name and each.name in contract.define]


@asynccontextmanager
async def _dependencies(contract: Contract, harness: Harness, cls: ClassDescription) -> AsyncIterator[None]:
    """Define the resources that the author supplied for the classes that `cls` depends on."""
    async with AsyncExitStack() as stack:
        for dependency in _definable_dependencies(contract, cls):
            key, values = _definition_or_skip(contract, dependency)
            await stack.enter_async_context(_defined(harness, dependency, key, values))
        yield


@asynccontextmanager
async def _defined(
    harness: Harness, cls: ClassDescription, key: Mapping[str, Any], values: dict[str, Any]
) -> AsyncIterator[dict[str, Any]]:
    """Define a resource, yield what `define` has returned, and remove the resource whatever has failed."""
    await _require_absent(harness, cls, key)
    try:
        returned = (await harness.call("define", cls=cls.name, key=key, values=values))["attributes"]
    except CoveyError as error:  # It may have created the resource all the same.
        created = error.details["key"] if isinstance(error, OtherKey) else key
        with suppress(CoveyError):
            await _discover_until(harness, cls, created, bool)
            await harness.call("undefine", cls=cls.name, key=created)
        raise
    try:
        assert await _discover_until(harness, cls, key, bool), _not_found_message(cls, key)
        yield returned
    finally:
        await harness.call("undefine", cls=cls.name, key=key)
        remaining = await _discover_until(harness, cls, key, operator.not_)
    assert not remaining, f"{cls.name} {key} was undefined but discover still finds it"


def _not_found_message(cls: ClassDescription, key: Mapping[str, Any]) -> str:
    hint = "if the backend is late, give the class `settle`; if it changes the key, return that from define"
    return f"{cls.name} {key} was defined but discover does not find it ({hint})"


def _expected_values(cls: ClassDescription, values: Mapping[str, Any], returned: Mapping[str, Any]) -> dict[str, Any]:
    return {name: returned.get(name, value) for name, value in redact_attributes(cls, values).items()}


def _mismatches(expected: Mapping[str, Any], resource: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in resource["attributes"].items() if expected.get(name, value) != value}


def _has_values(expected: Mapping[str, Any], found: list[dict[str, Any]]) -> bool:
    return bool(found) and not _mismatches(expected, found[0])


async def _discover_until(
    harness: Harness, cls: ClassDescription, key: Mapping[str, Any], is_expected: Callable[[list[dict[str, Any]]], bool]
) -> list[dict[str, Any]]:
    """Look for a resource until the result is the expected one or the class's `settle` is over, and return it."""
    clock = asyncio.get_running_loop().time
    settled_at = clock() + (cls.settle or 0)
    pause = LOOK_INTERVAL_SECONDS
    while True:
        is_last_look = clock() >= settled_at
        found = await _discover_by_key(harness, cls, key)
        if is_last_look or is_expected(found):
            return found
        await asyncio.sleep(min(pause, settled_at - clock()))
        pause *= 1.5


async def _require_absent(harness: Harness, cls: ClassDescription, key: Mapping[str, Any]) -> None:
    """Refuse to test with a resource that exists, since it would be changed and then removed."""
    if await _discover_by_key(harness, cls, key):
        raise AssertionError(f"{cls.name} {key} already exists: give `define` a resource that the tests may remove")


async def _discover_by_key(harness: Harness, cls: ClassDescription, key: Mapping[str, Any]) -> list[dict[str, Any]]:
    return [
        resource for resource in await harness.discover() if resource["class"] == cls.name and resource["key"] == key
    ]


async def _allow_refusal(request: Awaitable[Any]) -> None:
    """Await a request that the controller may refuse. A bug or a timeout still fails the test."""
    try:
        await request
    except PluginError, Timeout:
        raise
    except CoveyError:
        pass


def _absent_key_value(attribute: Attribute) -> Any:
    """Return a valid key value that is unlikely to exist."""
    limit = next((value for value in (*attribute.enum[::-1], attribute.max, attribute.min) if value is not None), None)
    return (
        ABSENT_KEY_VALUES.get(attribute.type, ABSENT_KEY_NUMBERS.get(attribute.type, 1e9)) if limit is None else limit
    )


def _persistent_attributes(harness: Harness, resources: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the persistent attributes by resource. Dynamic ones may change at any moment."""
    kinds = {
        (cls.name, attribute.name): attribute.kind for cls in harness.bound.classes for attribute in cls.attributes
    }
    return {
        f"{resource['class']} {resource['key']}": {
            name: value
            for name, value in resource["attributes"].items()
            if kinds[resource["class"], name] == "persistent"
        }
        for resource in resources
    }


def _describe_difference(before: Mapping[str, Any], after: Mapping[str, Any]) -> str:
    added_or_removed = [f"{name} is gone" for name in before if name not in after] + [
        f"{name} is new" for name in after if name not in before
    ]
    changed = [
        f"{name} was {before[name]}, then {after[name]}"
        for name in before
        if name in after and before[name] != after[name]
    ]
    return "; ".join([*added_or_removed, *changed][:5])
