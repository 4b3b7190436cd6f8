"""The parts of enrolment: recognizing the own host, the proofs, the admission policy and the datagrams."""

import asyncio
import socket
from typing import Any

import msgspec
import pytest
from covey.components.dcm.enrolment import machine, messages
from covey.components.dcm.enrolment.addressing import LocalHost
from covey.components.dcm.enrolment.datagrams import Contact, HelloListener, contact_server
from covey.components.dcm.enrolment.machine import Applicant, LocalSnapshot, ServerProbe
from covey.components.dcm.enrolment.messages import Application, Greeting, Rejection, Status
from covey.components.dcm.enrolment.policy import MemberFacts, definition_to_replace
from covey.components.dcm.node.defined_name import ignored_name_warning
from covey.config.cluster import Server
from covey.errors import AlreadyDefined, Excluded, IdentityClone
from support.dcm.define_world import node

KEY, OTHER_KEY, NONCE = "a" * 64, "b" * 64, bytes(16)
STATUS = Status(OTHER_KEY, "instance", "prod")
APPLICATION = Application("c" * 32, OTHER_KEY, KEY, NONCE, "new-id", "new", ("127.1.0.9:7400",))


@pytest.mark.parametrize(
    ("own", "entry", "port", "resolved", "expected"),
    [
        ("10.0.0.1/24", "db1", 7400, ["10.0.0.1"], True),
        ("10.0.0.1/24", "alias", 7400, ["fd00::1", "10.0.0.1"], True),
        ("10.0.0.1/24", "db1", 7400, ["127.0.1.1"], True),
        ("10.0.0.1/24", "localhost", 7400, ["127.0.0.1"], False),
        ("10.0.0.1/24", "localhost.localdomain", 7400, ["127.0.0.1"], False),
        ("127.0.0.1/8", "localhost", 7400, ["127.0.0.1"], True),
        ("10.0.0.1/24", "db1.example.org", 7400, [], True),
        ("10.0.0.1/24", "db1", 7400, ["10.0.0.7"], False),  # another host has that name
        ("10.0.0.1/24", "db1", 7500, ["10.0.0.1"], False),
        ("10.0.0.1/24", "db2", 7400, [], False),
        ("10.0.0.1/24", "127.1.0.1", 7400, ["127.1.0.1"], False),
        ("127.1.0.2/16", "db1", 7400, ["127.0.1.1"], False),  # one of several nodes on the host db1
        ("127.1.0.2/16", "127.1.0.2", 7400, ["127.1.0.2"], True),
    ],
)
def test_a_host_recognizes_itself(own: str, entry: str, port: int, resolved: list[str], expected: bool) -> None:
    assert LocalHost("DB1", (own,), 7400).is_server(Server(entry, port), resolved) is expected


def test_a_greeting_is_bound_to_both_keys_and_the_nonce() -> None:
    hello = messages.make_hello(["new", "old"], KEY, NONCE)
    greeting = messages.respond_to_hello(["old"], hello, STATUS)
    assert isinstance(greeting, Greeting)
    assert messages.verify_greeting(["new", "old"], hello, greeting) == "old"
    for change in ({"key": OTHER_KEY}, {"nonce": bytes([1]) * 16}):
        changed = msgspec.structs.replace(hello, **change)
        assert messages.verify_greeting(["old"], changed, greeting) is None
        assert isinstance(messages.respond_to_hello(["old"], changed, STATUS), Rejection)
    assert messages.verify_greeting(["old"], hello, Greeting(Status(KEY, "instance", "prod"), greeting.proof)) is None


@pytest.mark.parametrize("field", Application.__struct_fields__)
def test_an_applications_proof_and_token_cover_every_field(field: str) -> None:
    proof = messages.sign_application("secret", APPLICATION)
    changed = msgspec.structs.replace(APPLICATION, **{field: getattr(APPLICATION, field) * 2})
    assert messages.verify_application(["other", "secret"], APPLICATION, proof) == "secret"
    assert messages.verify_application(["secret"], changed, proof) is None
    token = messages.derive_token("secret", APPLICATION).secret
    assert token != messages.derive_token("secret", changed).secret and token not in proof


TWO_SERVERS = {"servers": 2, "registry_servers": (1, 2)}
AT_THE_OLD_ADDRESS = {"endpoints": ("127.1.0.2:7400",)}


@pytest.mark.parametrize(
    ("applicant", "facts", "outcome"),
    [
        ({}, {}, None),
        ({"name": "n2"}, {}, None),  # it is defined as n2-NUMBER
        ({"name": "n2", **AT_THE_OLD_ADDRESS}, {}, 2),
        ({"id": "machine-2", **AT_THE_OLD_ADDRESS}, {}, 2),
        ({"id": "machine-2", "name": "n2"}, {"listed": True}, 2),
        ({"id": "machine-2", "name": "n2"}, {}, IdentityClone),
        ({"id": "machine-2", "endpoints": ("127.1.0.2:7500",)}, {}, IdentityClone),
        ({"id": "machine-1", "name": "n2", **AT_THE_OLD_ADDRESS}, {}, IdentityClone),
        ({"name": "n2", **AT_THE_OLD_ADDRESS}, {"online": {1, 2}}, IdentityClone),
        ({"key": OTHER_KEY}, {}, IdentityClone),
        (AT_THE_OLD_ADDRESS, {}, AlreadyDefined),
        ({}, {"excluded": "new"}, Excluded),
        ({"name": "n2"}, {**TWO_SERVERS, "silent": {2}}, AlreadyDefined),
        ({"name": "n2"}, {**TWO_SERVERS, "listed": True, "unlisted": {2}}, AlreadyDefined),
        ({}, {**TWO_SERVERS, "listed": True, "unlisted": {2}, "silent": {2}}, AlreadyDefined),
        ({"name": "n2"}, {"lists_itself": True, "silent": {2}}, AlreadyDefined),  # n2 is no longer a server
        ({"name": "n2"}, {"silent": {2}}, None),  # a client with the name of another
        ({}, {**TWO_SERVERS, "listed": True, "unlisted": {2}}, None),  # n2 runs, and can be removed afterwards
        ({}, {**TWO_SERVERS, "unlisted": {2}, "silent": {2}}, None),  # a client
        ({"name": "n2"}, {**TWO_SERVERS, "listed": True, "servers": 3}, None),  # all hosts have the same name
        ({"name": "n2"}, {"silent": {2}, "reserved": node(2)}, AlreadyDefined),  # settings name the dead n2
        ({"name": "n2"}, {"silent": {2}, "reserved": node(2), "granted": node(2)}, 2),
        ({"name": "n2"}, {"online": {1, 2}, "granted": node(2)}, IdentityClone),  # n2 has returned
        ({"endpoints": ("127.1.0.2:7400",)}, {"renamed": 2}, 2),  # n2 had the applicant's name before a rename
        ({}, {"renamed": 2}, None),  # a former name alone does not make it the same host
    ],
)
def test_which_definition_an_applicant_may_replace(applicant: Any, facts: Any, outcome: Any) -> None:
    application = msgspec.structs.replace(APPLICATION, **applicant)
    known = MemberFacts(**{"nodes": [node(1), node(2, key=OTHER_KEY)], "online": {1}, **facts})
    if isinstance(outcome, type):
        with pytest.raises(outcome):
            definition_to_replace(application, known)
    else:
        old = definition_to_replace(application, known)
        assert (old and old.number) == outcome


def test_a_refusal_describes_a_node_that_has_lost_its_address() -> None:
    application = msgspec.structs.replace(APPLICATION, id="machine-2", name="n2")
    with pytest.raises(IdentityClone, match=r"n2 \(2\) at no address, so"):
        definition_to_replace(application, MemberFacts([node(1), node(2, addresses=())], {1}))


def test_the_hint_for_a_renamed_node_frees_the_taken_name_first() -> None:
    message, hint = ignored_name_warning("web", True, node(5, name="web-5"))
    assert "another node had the name 'web'" in message
    assert hint.endswith("undefine web` and `covey node modify web-5 --name web`; otherwise write name: web-5")


def test_only_a_name_in_the_node_file_is_reported_as_ignored() -> None:
    assert ignored_name_warning("host", True, node(5, name="web")) is None
    assert "covey node modify 5 --name host" in ignored_name_warning("host", False, node(5, name="web"))[1]


def probe_of(server: str, **status: str) -> ServerProbe:
    return ServerProbe(
        server, status=Status(**{"key": KEY, "instance": server, "name": "prod", "consent": "me", **status})
    )


@pytest.mark.parametrize(
    ("others", "reason"),
    [
        ((probe_of("b", cluster_id="1" * 32), probe_of("c", cluster_id="2" * 32)), "different clusters"),
        ((probe_of("b"), probe_of("c", name="test", cluster_id="1" * 32)), "c is configured for the cluster test"),
        ((probe_of("b"), probe_of("c", instance="b")), "b and c are the same node"),
        ((probe_of("b"), probe_of("c", consent="another")), "c to reach all servers"),
    ],
)
def test_inconsistent_servers_make_the_first_one_wait(others: tuple[ServerProbe, ...], reason: str) -> None:
    applicant = Applicant("me")
    *_, action = applicant.step(LocalSnapshot("prod"), machine.Surveyed((ServerProbe("a", own=True), *others)))
    assert isinstance(action, machine.Sleep)
    assert reason in applicant.waiting_for


def test_alternating_reasons_are_new_once_and_back_off() -> None:
    applicant, reports, sleep = Applicant("me"), [], None
    for problem in ["is silent", "refuses"] * 5:
        report, sleep = applicant.step(LocalSnapshot("prod"), machine.Surveyed((ServerProbe("a", problem=problem),)))
        reports.append(isinstance(report, machine.WaitChanged) and report.new)
    assert (sum(reports), sleep) == (2, machine.Sleep(1.0))


def test_a_member_surveys_again_after_a_failed_lookup() -> None:
    applicant, local = Applicant("me"), LocalSnapshot("prod", defined="c", recorded="c", online=True)
    applicant.step(local, machine.Surveyed((ServerProbe("a", problem=machine.UNRESOLVED),)))
    assert applicant.step(local, machine.Woken()) == [machine.Survey()]
    applicant.step(local, machine.Surveyed((probe_of("a"),)))
    assert applicant.step(local, machine.Woken()) == [machine.Sleep(5.0)]


def test_the_listener_survives_invalid_datagrams() -> None:
    async def exchange() -> tuple[Contact | str, Contact | str]:
        listener = HelloListener(lambda hello, _: messages.respond_to_hello(["secret"], hello, STATUS), lambda *_: None)
        listener.listen(["127.0.0.1"], 0)
        try:
            address = listener._sockets["127.0.0.1"].getsockname()
            with socket.socket(type=socket.SOCK_DGRAM) as other:
                for junk in (b"", b"\xc1", b"\x91" * 1100, b"x" * 5000, msgspec.msgpack.encode({"type": "hello1"})):
                    other.sendto(junk, address)
            return await contact_server(*address, "", KEY, ["secret"]), await contact_server(
                *address, "", KEY, ["wrong"]
            )
        finally:
            listener.close()

    right, wrong = asyncio.run(exchange())
    assert right == Contact(STATUS, "secret", "127.0.0.1", right.port, "127.0.0.1")
    assert "wrong secret" in wrong
