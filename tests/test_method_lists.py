"""A method's facts are in its `@verb`. The remaining lists of names match the handlers. `make check` runs this."""

import ast
import inspect
import re
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

import covey
import pytest
from covey.bus import messages, previous_release, routine
from covey.bus.machine import Message
from covey.bus.rpc.component_context import ComponentMethods
from covey.bus.transport import priorities
from covey.components.daemon.hosting import middleware
from covey.components.dcm.network.topology import CORE_SERVICES
from covey.components.dcm.settings import JOIN_TOPICS
from covey.controllers.builtin import network
from support.handlers import handler_classes, modules_in

ROOT = Path(__file__).resolve().parent.parent

EVENT_TOPICS = {messages.COUNTERS_TOPIC, messages.TAP_TOPIC, messages.TAPPED_TOPIC}

LISTS = {
    # A sender orders its messages before any provider has seen them.
    "urgent": [each for each in (*priorities._URGENT_PREFIXES, *priorities._LOG_TOPICS) if not each.endswith(".")],
    # The broker refuses unauthenticated callers before they reach a service, and while none runs.
    "join port": JOIN_TOPICS,
    # A component's middleware decides on its own calls before they are sent.
    "component supervision": middleware._COMPONENT_SUPERVISION,
    # Events, a built-in ping and labels have no `@verb`.
    "routine topics": routine.ROUTINE_TOPICS,
}
"""All lists of method names, each with the reason why a declaration cannot replace it."""


@cache
def list_members(package: str) -> list[Any]:
    return [each for module in modules_in(f"covey.{package}") for each in vars(module).values()]


def list_services() -> set[str]:
    """Return the services that have an interface."""
    members = (each for package in ("bus", "components", "controllers") for each in list_members(package))
    return {each.service for each in members if isinstance(each, covey.Interface) and each.service}


@cache
def find_handlers(service: str) -> dict[str, Callable[..., Any]]:
    """Return the RPC methods of a service by name."""
    members = (member for cls in handler_classes(service) for member in vars(cls).items())
    return {name: each for name, each in members if inspect.isfunction(each) and hasattr(each, "__covey_role__")}


def find_subclasses(base: type, package: str) -> list[Any]:
    return [each for each in list_members(package) if inspect.isclass(each) and base in each.__mro__[1:]]


def exists(topic: str) -> bool:
    """Whether a topic belongs to a method, a protocol message or an event of the broker."""
    match priorities.without_user_label(topic).split("."):
        case [service, "ping"]:
            return service in list_services()
        case [service, method]:
            return method in find_handlers(service) or topic in EVENT_TOPICS
        case ["registry", "message", "heartbeat"]:  # It is an `append` that has a label of its own.
            return exists("registry.message.append")
        case [service, "message", label]:
            classes = find_subclasses(Message, f"components.{service}")
            return label in {cls.__struct_config__.tag.lower() for cls in classes}
    return False


@pytest.mark.parametrize("name", LISTS)
def test_a_list_has_no_stale_name(name: str) -> None:
    assert not [topic for topic in LISTS[name] if not exists(topic)]


@pytest.mark.parametrize("topic", ["dcm.nothing", "groups.message.nothing"])
def test_a_stale_name_is_detected(topic: str) -> None:
    assert not exists(topic)


def test_a_method_that_the_previous_release_gives_a_role_is_still_read_only() -> None:
    """Its brokers do not mark their requests, so such a method must never begin to change something."""
    for service, methods in previous_release._READ_METHODS.items():
        assert [name for name in methods if not find_handlers(service)[name].__covey_read_only__] == []


OPTIONAL_FEATURE = re.compile(r"(?:\b|_)(failover|covey.queue|backups|celery)(?:\b|_)", re.IGNORECASE)


def find_optional_features(source: str) -> Iterator[str]:
    """Yield the identifiers and strings that name an optional feature. Text for people, which has spaces, may."""
    for node in ast.walk(ast.parse(source)):
        for _, value in ast.iter_fields(node):
            if isinstance(value, str) and " " not in value and OPTIONAL_FEATURE.search(value):
                yield value


@pytest.mark.parametrize("source", ['X = ("failover.ls",)', "from covey.components.failover import x", "is_celery = 1"])
def test_an_optional_feature_is_detected(source: str) -> None:
    assert list(find_optional_features(source))


def test_the_bus_and_layer_0_name_no_optional_feature() -> None:
    found = {}
    for path in (*ROOT.glob("bus/**/*.py"), *ROOT.glob("config/**/*.py")):
        source = path.read_text()
        if OPTIONAL_FEATURE.search(source) and (names := set(find_optional_features(source))):
            found[str(path.relative_to(ROOT))] = names
    del found["bus/previous_release.py"]  # All of it is what 0.10.0 needs.
    assert found == {}


def test_middleware_spares_each_method_that_every_component_calls() -> None:
    called = {f"dcm.{name}" for name in vars(ComponentMethods) if not name.startswith("_")}
    assert called <= set(middleware._COMPONENT_SUPERVISION)


def test_the_network_controller_reports_each_core_service() -> None:
    assert network.SERVICES == CORE_SERVICES
