"""Lists that name the methods of other modules or higher layers match the handlers. `make check` runs this."""

import inspect
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import Any

import covey
import pytest
from covey.bus import messages
from covey.bus.machine import Message
from covey.bus.rpc.component_context import ComponentMethods
from covey.bus.server.read_methods import READ_METHODS, changes_nothing
from covey.bus.transport import priorities
from covey.components.daemon.hosting import middleware
from covey.components.dcm.network.topology import CORE_SERVICES
from covey.components.dcm.settings import JOIN_TOPICS
from covey.components.registry.permissions import APPLICATION_METHODS
from covey.components.sections.section import Section
from covey.config.utilities import routine
from covey.controllers.builtin import network
from support.handlers import handler_classes, modules_in

UNDECLARED_LONG_POLLS = {"bus.tap_next", "controller.reports", "dcm.function_wait", "dcm.life"}
"""They only wait, but lack `long_poll=True`, so the limits of long polls do not apply to them."""

EVENT_TOPICS = {messages.COUNTERS_TOPIC, messages.TAP_TOPIC, messages.TAPPED_TOPIC}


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
        case ["dcm", "section", name, method]:
            sections = {getattr(cls, "name", None) for cls in find_subclasses(Section, "components")}
            return name in sections and method in find_handlers("section")
    return False


def to_topics(methods_by_service: Mapping[str, Iterable[str]]) -> list[str]:
    return [f"{service}.{method}" for service, methods in methods_by_service.items() for method in methods]


LISTS = {
    "always routine": to_topics(routine._ALWAYS_ROUTINE_METHODS),
    "routine reads": to_topics(routine._READ_METHODS),
    "reads": to_topics(READ_METHODS),
    "jobs": to_topics(routine._JOB_METHODS),
    "long polls": routine._LONG_POLLS,
    "urgent": [prefix for prefix in priorities._URGENT_PREFIXES if not prefix.endswith(".")],
    "replication": priorities._LOG_TOPICS,
    "controller work": to_topics({"controller": middleware._CONTROLLER_WORK}),
    "component supervision": middleware._COMPONENT_SUPERVISION,
    "join port": JOIN_TOPICS,
    "applications": to_topics({"registry": APPLICATION_METHODS}),
}


@pytest.mark.parametrize("name", LISTS)
def test_a_list_has_no_stale_name(name: str) -> None:
    assert not [topic for topic in LISTS[name] if not exists(topic)]


@pytest.mark.parametrize("topic", ["dcm.nothing", "groups.message.nothing", "dcm.section.nothing.dump"])
def test_a_stale_name_is_detected(topic: str) -> None:
    assert not exists(topic)


def test_the_routine_long_polls_are_those_that_the_handlers_declare() -> None:
    services = list_services()
    handlers = {f"{service}.{name}": each for service in services for name, each in find_handlers(service).items()}
    declared = {topic for topic, handler in handlers.items() if handler.__covey_long_poll__}
    assert set(filter(routine.is_long_poll, handlers)) == declared | UNDECLARED_LONG_POLLS
    assert all(routine.is_routine_traffic(topic, "client-1@1#1") for topic in declared)


CHANGING_METHODS = {
    "bus": "cancel cut drop_retained heal tap_play",
    "controller": "read",
    "covey-queue": """
        disown exchange forget pause publish publish_all put put_all remove retry subscribe unsubscribe wait_ready
    """,
    "dcm": """
        address_define address_modify address_undefine called cluster_apply cluster_define cluster_modify
        cluster_offline cluster_online cluster_resume cluster_rollback cluster_undefine component_wake definition_gone
        enrol join_message moved_away network_define network_measure network_modify network_priority network_undefine
        node_define node_forget node_modify node_move node_offline node_online node_prepare node_readmit node_replace
        node_send node_tokens_cancel node_undefine plugin_block plugin_log_level plugin_restart plugin_unblock
        registry_define_server registry_offline registry_online registry_quota registry_undefine_server reload
        restart_begin restart_check subnet_define subnet_modify subnet_undefine verdict whereabouts
    """,
    "failover": "clear fence move pause pause_for_restart promote restart resume standby start stop undefine unstandby",
    "groups": "await_vote broadcast expel join leave propose set_state vote",
    "registry": """
        accept_rollback add_job define_server delete enqueue hand_over lease_grant lease_renew lease_revoke put
        server_offline server_online txn undefine_server
    """,
    "resources": """
        action_cancel condition_clear condition_define condition_silence condition_undefine condition_unsilence
        content_stage define keep purge refresh response_test response_undefine rollout_retry run set undefine
    """,
}
"""The methods for users that can change something, run something, or serve only such a method or another node."""


def test_each_method_for_users_is_listed_as_either_reading_or_changing() -> None:
    for service in list_services():
        methods = {name for name, each in find_handlers(service).items() if each.__covey_role__ < covey.Role.COMPONENT}
        reading = {name for name in methods if changes_nothing(service, f"{service}.{name}")}
        assert reading == set(READ_METHODS.get(service, ()))
        assert methods - reading == set(CHANGING_METHODS.get(service, "").split())


def test_middleware_spares_each_method_that_every_component_calls() -> None:
    called = {f"dcm.{name}" for name in vars(ComponentMethods) if not name.startswith("_")}
    assert called <= set(middleware._COMPONENT_SUPERVISION)


def test_the_network_controller_reports_each_core_service() -> None:
    assert network.SERVICES == CORE_SERVICES
