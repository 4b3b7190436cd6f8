"""A client cannot publish as a component, and no value or envelope can disrupt the bus."""

from typing import Any

import msgspec
import pytest
from covey import errors
from covey.bus import codec
from covey.bus.messages import MAX_TIMEOUT_SECONDS, SUBSCRIBE, Envelope, Hello, Kind, Role, Subscribe
from covey.bus.rpc.services.service import Service
from covey.bus.server.routing.router import Router


def add_client(router: Router, role: Role, component: bool = False) -> str:
    router.connections.hello(role.name, Hello("", component), role, 0, 1)
    return role.name


@pytest.mark.parametrize(
    ("role", "topic", "passes"),
    [
        (Role.LOOK, "app.news", False),
        (Role.OPERATOR, "app.news", True),
        (Role.ADMIN, "registry.leading", False),  # A forged one would freeze the cluster's membership.
        (Role.LOOK, "bus.peer", False),
        (Role.ADMIN, "controller.gpu", False),
        (Role.COMPONENT, "registry.leading", True),
        (Role.ADMIN, "registryfoo.x", True),
    ],
)
def test_publishing_needs_the_operator_role_and_component_topics_need_a_component(
    role: Role, topic: str, passes: bool
) -> None:
    router = Router(reserved=("registry", "bus"))
    publisher, reader = add_client(router, role), "reader"
    router.connections.hello(reader, Hello(), Role.OPERATOR, 0, 3)
    router.from_client(reader, Envelope(Kind.CONTROL, topic=SUBSCRIBE), msgspec.msgpack.encode(Subscribe(topic)), 0.0)
    (output,) = router.from_client(publisher, Envelope(Kind.EVENT, topic=topic, sequence=1), b"\xc0", 0.0)
    if passes:
        assert (output.connection.key, output.kind) == (reader, Kind.EVENT)
    else:
        assert (output.connection.key, codec.decode_envelope(output.frame).ids) == (publisher, ())
        assert isinstance(codec.decode_error(output.body), errors.Denied)
        assert router.counters["publish_refused"] == 1


@pytest.mark.parametrize("timeout", [float("nan"), float("inf"), -1.0, 1e300])
def test_a_request_with_an_invalid_timeout_still_expires(timeout: float) -> None:
    router = Router()
    caller = add_client(router, Role.LOOK)
    router.connections.hello("s", Hello("store", True, ("store",)), Role.COMPONENT, 0, 2)
    router.from_client(caller, Envelope(Kind.REQUEST, (1,), "", "store", "store.get", budget=timeout), b"", 0.0)
    assert router.clients[caller].in_flight == 1
    router.sweep(MAX_TIMEOUT_SECONDS + 2)
    assert router.clients[caller].in_flight == 0


NESTED: list[Any] = []
for _ in range(200_000):
    NESTED = [NESTED]


@pytest.mark.parametrize("value", ["/app/\udcff", 2**64, -(2**63) - 1, NESTED])
def test_an_unencodable_value_is_a_usage_error(value: Any) -> None:
    with pytest.raises(errors.UsageError):
        codec.encode_item({"value": value})


def test_an_unencodable_envelope_is_refused_before_it_is_sent() -> None:
    with pytest.raises(errors.TooLarge):
        codec.encode_envelope(Envelope(Kind.REQUEST, (1,), "", "x" * 20_000, "x.ping"))
    with pytest.raises(errors.UsageError):
        codec.encode_envelope(Envelope(Kind.REQUEST, (1,), "", "\udcff", "x.ping"))


def test_an_error_about_a_file_with_a_broken_name_reaches_the_caller() -> None:
    decoded = codec.decode_error(codec.encode_error(errors.NotFound("no file \udcff", path="\udcff")))
    assert (type(decoded), decoded.message) == (errors.NotFound, "no file \\udcff")


def test_a_verb_that_takes_any_object_can_be_described() -> None:
    def keep(*, value: object) -> None:
        """Keep it."""

    described = {method["verb"]: method for method in Service("store", {"keep": keep}).describe()}
    assert "value" in described["keep"]["arguments"]["properties"]


def test_changing_a_group_needs_the_operator_role() -> None:
    from covey.components.groups.service import GroupsService

    changing = ("join", "leave", "broadcast", "set_state", "propose", "expel")
    assert {getattr(GroupsService, name).__covey_role__ for name in changing} == {Role.OPERATOR}
