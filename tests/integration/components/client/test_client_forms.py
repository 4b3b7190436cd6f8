"""The blocking classes have the members of the async ones, and every class in a public signature can be imported."""

import inspect
import re
from annotationlib import Format, get_annotations
from collections.abc import Iterator
from typing import Any

import covey
import pytest
from covey.components.client.blocking.methods import Forwarded

FORMS = [name.removeprefix("Sync") for name in covey.__all__ if name.startswith("Sync") and name != "SyncIterator"]
PAIRS = {name: f"Sync{name}" for name in FORMS} | {"RegistryWatch": "SyncIterator", "ResourceWatch": "SyncIterator"}

ONLY_ASYNC = {
    "Subscription": {"keeps_encoding", "middleware", "skip_decoding"},
    "RegistryWatch": {"batches"},
    # Components use these, and they always run on an event loop.
    "Connection": {"holds_leases", "inherits_headers", "middleware", "open", "relays_errors", "soon"},
}
ONLY_BLOCKING = {
    "Connection": {"run_async"},
    # A loss cannot cancel a thread, so the thread has to ask.
    "Lease": {"sleep", "was_lost"},
    "Lock": {"sleep", "was_lost"},
}


def members(cls: type) -> dict[str, Any]:
    """Return the public methods and properties. `aclose` is the async form of `close`."""
    found = {name: inspect.getattr_static(cls, name) for name in dir(cls) if not name.startswith("_")}
    return {"close" if name == "aclose" else name: member for name, member in found.items()}


def instance_attributes(cls: type) -> set[str]:
    own = [base for base in cls.__mro__ if base.__module__.startswith("covey.")]
    return set(re.findall(r"\bself\.([a-z]\w*)\b[^=\n(]* = ", "".join(map(inspect.getsource, own))))


def parameters(function: Any) -> list[tuple[str, Any, Any]]:
    """Only a blocking lock has to be told whether it may `interrupt` its thread."""
    found = inspect.signature(function).parameters.values()
    return [(each.name, each.kind, each.default) for each in found if each.name != "interrupt"]


@pytest.mark.parametrize("name", PAIRS)
def test_both_forms_of_a_class_have_the_same_members_and_parameters(name: str) -> None:
    ours, theirs = members(getattr(covey, name)), members(getattr(covey, PAIRS[name]))
    assert ours.keys() - theirs.keys() == ONLY_ASYNC.get(name, set())
    extra = theirs.keys() - ours.keys() - instance_attributes(getattr(covey, name))
    assert extra == ONLY_BLOCKING.get(name, set())
    for member in ours.keys() & theirs.keys():
        if inspect.isfunction(ours[member]):
            assert parameters(theirs[member]) == parameters(ours[member]), member
            assert not inspect.iscoroutinefunction(theirs[member]), member
        else:
            assert isinstance(theirs[member], Forwarded | property) or theirs[member] == ours[member], member


def test_both_ways_to_connect_have_the_same_parameters() -> None:
    *shared, (last_name, _, _) = parameters(covey.connect_sync)
    assert (shared, last_name) == (parameters(covey.connect), "loop")  # An asyncio connection has its caller's loop.


def public_functions() -> Iterator[Any]:
    for value in (getattr(covey, name) for name in covey.__all__):
        for member in members(value).values() if inspect.isclass(value) else [value]:
            function = getattr(member, "fget", None) or getattr(member, "__func__", member)
            if inspect.isfunction(function):
                yield inspect.unwrap(function)


def test_each_public_signature_can_be_inspected() -> None:
    """Mocks and frameworks call `inspect.signature`, so a name that only a type checker imports must be quoted."""
    signatures = [inspect.signature(function) for function in public_functions()]
    assert len(signatures) > 100


def test_each_class_in_a_public_signature_is_exported() -> None:
    hidden = set()
    for function in public_functions():
        for word in re.findall(r"\w+", str(get_annotations(function, format=Format.STRING).values())):
            named = function.__globals__.get(word)
            if inspect.isclass(named) and named.__module__.startswith("covey.") and word not in covey.__all__:
                hidden.add(f"{word} in {function.__qualname__}")
    assert not hidden
