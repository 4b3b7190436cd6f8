"""What keeps a node from bootstrapping a second cluster: its survey over real sockets, and the members it has heard."""

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest
from covey.cli.lab import ports
from covey.components.dcm.enrolment import machine, messages, survey
from covey.components.dcm.enrolment.addressing import LocalHost
from covey.components.dcm.enrolment.datagrams import HelloListener
from covey.components.dcm.enrolment.heard import HeardMember, HeardMembers
from covey.components.dcm.enrolment.machine import Applicant, LocalSnapshot, ServerProbe, Surveyed
from covey.components.dcm.enrolment.messages import Status
from covey.components.dcm.settings import ANNOUNCEMENT_TTL_SECONDS, MAX_HEARD_MEMBERS
from covey.config.cluster import ClusterSection, Server

KEY, CLUSTER = "a" * 64, "c" * 32
OWN, EMPTY, MEMBER, SILENT = "127.1.0.1", "127.1.0.2", "127.1.0.3", "127.1.0.4"
STATUSES = {
    EMPTY: Status(KEY, "empty", "prod", consent="me"),
    MEMBER: Status(KEY, "member", "prod", "is a member", CLUSTER),
}
LOCAL = LocalSnapshot("prod")


@pytest.fixture
async def port() -> AsyncIterator[int]:
    """The peer port of two nodes that respond with `STATUSES`."""
    reserved = ports.choose(range(1, 5))
    listeners = []
    for host, status in STATUSES.items():
        listener = HelloListener(
            lambda hello, _, status=status: messages.respond_to_hello(["secret"], hello, status), lambda *_: None
        )
        listener.listen([host], reserved.port + 1)
        listeners.append(listener)
    yield reserved.port
    for listener in listeners:
        listener.close()
    reserved.release()


async def decide(
    port: int, names: dict[str, list[str]], monkeypatch: pytest.MonkeyPatch, own: str = OWN
) -> tuple[Any, str]:
    """Return the action of a node without state whose file lists these names, and what it waits for."""
    monkeypatch.setattr(survey, "lookup_host", lambda name: asyncio.sleep(0, names[name]))
    local_node: Any = SimpleNamespace(port=port, key=KEY, curve=True, settings=SimpleNamespace(sections={}))
    state: Any = SimpleNamespace(
        snapshot=lambda _: LOCAL,
        load_secrets=lambda: ["secret"],
        local_host=lambda: LocalHost("a", (f"{own}/16",), port),
    )
    listener: Any = SimpleNamespace(seconds_listening=lambda: 60.0)
    section = ClusterSection(name="prod", servers=tuple(names), enrol=False)
    applicant = Applicant("me")
    *_, action = applicant.step(LOCAL, await survey.Surveyor(local_node, state, listener).survey(section, "me"))
    return action, applicant.waiting_for


@pytest.mark.parametrize("other", [EMPTY, SILENT])
async def test_a_name_with_another_hosts_address_is_refused(
    port: int, other: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    action, reason = await decide(port, {"all": [other, OWN]}, monkeypatch)
    assert isinstance(action, machine.Sleep)
    assert f"all:{port} has the addresses of several hosts ({other}, this host)" in reason


async def test_a_name_of_several_hosts_still_leads_to_an_existing_cluster(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    action, _ = await decide(port, {"all": [OWN, EMPTY, MEMBER]}, monkeypatch)
    assert action == machine.Record(CLUSTER)


async def test_hosts_with_addresses_on_which_they_do_not_listen_bootstrap(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    action, reason = await decide(port, {"a": ["127.0.0.1", OWN], "b": [SILENT, EMPTY]}, monkeypatch)
    assert action == machine.Bootstrap(), reason


@pytest.mark.parametrize(
    ("name", "address", "expected"),
    [("localhost", "127.0.0.1", "localhost:7400 would mean another host"), ("db1", "10.0.0.1", "cluster define prod")],
)
async def test_a_host_on_a_network_does_not_bootstrap_by_itself(
    name: str, address: str, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    action, reason = await decide(7400, {name: [address]}, monkeypatch, own="10.0.0.1")
    assert isinstance(action, machine.Sleep) and expected in reason


def test_the_loopback_address_of_a_hosts_own_name_is_not_foreign() -> None:
    resolved = ["127.0.1.1", "10.0.0.1", "fe80::1%eth0", "10.0.0.2"]
    assert LocalHost("db1", ("10.0.0.1/24",), 7400).foreign_addresses(resolved, ["fe80::1"]) == ["10.0.0.2"]


ALONE = (ServerProbe("a", own=True),)
HEARD_ONLINE = (ServerProbe("b", status=STATUSES[MEMBER]),)


@pytest.mark.parametrize(
    ("surveyed", "reason"),
    [
        (Surveyed(ALONE, listened=False), "announcements"),
        (
            Surveyed(ALONE, (ServerProbe("b", problem="is silent"),)),
            "b has announced that it is a member, but is silent",
        ),
        (Surveyed(ALONE, (ServerProbe("b", status=Status(KEY, "b", "prod", "is a member")),)), "node forget prod"),
        (Surveyed(ALONE, stored="etcd is unreachable"), "etcd is unreachable"),
        (Surveyed(ALONE, HEARD_ONLINE, stored="adopt the data", abandoned=True), "adopt the data"),
    ],
)
def test_the_only_listed_server_waits_while_its_cluster_may_exist(surveyed: Surveyed, reason: str) -> None:
    applicant = Applicant("me")
    assert isinstance(applicant.step(LOCAL, surveyed)[-1], machine.Sleep)
    assert reason in applicant.waiting_for


def test_an_announcements_proof_covers_the_cluster() -> None:
    announcement = messages.make_announcement(["new", "old"], "prod", CLUSTER)
    assert messages.verify_announcement(["old"], announcement)
    assert not messages.verify_announcement(["other"], announcement)
    for name, cluster_id in (("test", CLUSTER), ("prod", "d" * 32)):
        assert not messages.verify_announcement(["old"], messages.Announcement(name, cluster_id, announcement.proofs))


def test_a_member_is_remembered_until_it_responds_and_no_longer_announces_itself() -> None:
    heard, member, later = HeardMembers(), HeardMember(Server(MEMBER, 1), CLUSTER, True, 0.0), ANNOUNCEMENT_TTL_SECONDS
    heard.add(member)
    for number in range(2 * MAX_HEARD_MEMBERS):
        heard.add(HeardMember(Server(SILENT, number), CLUSTER, False, 0.0))
    heard.record_response(member.server, STATUSES[MEMBER], 0.0)
    assert len(heard.current(0.0)) == MAX_HEARD_MEMBERS
    assert heard.other_clusters("d" * 32, 0.0) == [f"{MEMBER}:1 is in {CLUSTER}"]
    assert heard.current(later) == [member] and not heard.other_clusters("d" * 32, later)
    heard.record_response(member.server, STATUSES[MEMBER], later)
    assert heard.current(later) == []
