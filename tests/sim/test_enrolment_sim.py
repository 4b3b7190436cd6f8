"""Enrolment in the simulator: a crash or a wiped disk at every step, lossy networks, and mutants."""

from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from covey.components.dcm.definitions import ServerList
from covey.components.dcm.enrolment import machine, messages, policy
from covey.components.dcm.enrolment.machine import Applicant, LocalSnapshot
from covey.components.dcm.membership import exclusions
from support.dcm.enrolment_world import SERVERS, World
from support.mutation import assert_violates


def formed(seed: int = 0, **options: Any) -> World:
    world = World(seed, **options)
    world.start_all()
    world.settle()
    return world


def wiped_at_every_step(seed: int = 0) -> None:
    """Until three servers vote, a wiped disk can cost the quorum. That must stall the cluster, not fork it."""
    for step in range(1, formed(seed).steps + 1):
        world = World(seed, faults={step: "wipe"})
        world.start_all()
        world.run(10, world.formed)
        last = world.clusters[-1] if world.clusters else None
        if last is None or world.online(last):
            world.settle()


def only_server_wiped() -> None:
    """The other servers consent and then stop, so a worker is the only node that could join the first."""
    world = World()
    world.start_all()
    world.run(60, lambda: bool(world.clusters))
    for name in SERVERS[1:]:
        world.stop(world.named[name])
    world.run(20)
    for host in world.hosts:
        world.stop(host, wipe=host.name == "db1")
    for name in SERVERS:  # no worker is running that could announce the first cluster
        world.start(world.named[name])
    world.run(20)
    world.start_all()
    world.settle()


def wiped_while_the_others_are_down() -> None:
    world = formed()
    for host in world.hosts:
        world.stop(host, wipe=host.name == "db1")
    for host in world.hosts:
        world.start(host)
        world.run(20)
    world.settle()
    assert len(world.clusters) == 1


def wiped_with_a_list_of_only_itself() -> None:
    world = formed()
    host = world.named["db1"]
    host.servers = ("db1",)
    world.stop(host, wipe=True)
    world.start(host)
    world.settle()


def two_hosts_named_like_the_first_server() -> None:
    for seed in range(10):
        world = World(seed)
        world.add("db1")
        world.start_all(within=0.05)
        world.run(5)
        assert len(world.clusters) == 1


def undefined_and_readmitted() -> None:
    world = formed()
    host = world.named["web1"]
    world.undefine(host)
    for wipe in (False, True):
        world.run(30)
        assert host.applicant and "covey node readmit web1" in host.applicant.waiting_for
        world.stop(host, wipe)
        world.start(host)
    world.readmit(host)
    world.settle()


def cluster_undefined() -> None:
    world = formed()
    world.undefine_cluster()
    world.run(30)
    assert all(host.applicant and "covey node forget" in host.applicant.waiting_for for host in world.hosts)


def server_removed() -> None:
    world = formed()
    world.undefine_server(host := world.named["db3"])
    world.stop(host)
    world.start(host)
    world.run(30)
    assert len(world.clusters[0].voters) == 2


def clone_of_a_stopped_node() -> None:
    world = formed()
    original, clone = world.named["web1"], world.add("web1")
    clone.disk.id = original.disk.id
    world.stop(original)
    world.start(clone)
    world.run(30)
    assert clone.applicant and "clone" in clone.applicant.waiting_for


def wrong_secret() -> None:
    world = formed()
    outsider = world.add("web3")
    outsider.secret = "another secret"
    world.start(outsider)
    world.run(30)
    assert outsider.disk.recorded == ""


def start_standalone(faults: dict[int, str]) -> World:
    world = World(faults=faults)
    world.named["db1"].servers = ("localhost",)
    world.start(world.named["db1"])
    world.run(5)
    return world


def standalone_crashed_at_every_step_and_then_grown() -> None:
    for step in range(start_standalone({}).steps + 1):
        world = start_standalone({step: "crash"})
        host = world.named["db1"]
        (cluster,) = world.clusters
        assert host.disk.recorded == cluster.id
        world.start_all()
        world.run(20)
        assert world.members(cluster) == [host]
        host.servers = SERVERS
        world.settle()
        assert world.clusters == [cluster]


def standalone_cluster_undefined() -> None:
    world = start_standalone({})
    host = world.named["db1"]
    world.undefine_cluster()
    world.stop(host)
    world.start(host)
    world.run(30)
    assert host.applicant and "covey node forget" in host.applicant.waiting_for


def members_made_standalone() -> None:
    """Nothing changes until one of them is wiped, and nobody joins the cluster that this one then forms."""
    world = formed()
    (cluster,) = world.clusters
    for name in ("db1", "web1"):
        world.named[name].servers = ("localhost",)
        world.stop(world.named[name])
        world.start(world.named[name])
    world.run(30)
    assert world.formed() and world.clusters == [cluster]
    for name in ("db1", "web2"):
        world.stop(world.named[name], wipe=True)
        world.start(world.named[name])
    world.run(60)
    assert [[host.name for host in world.members(each)] for each in world.clusters] == [
        ["db2", "db3", "web1", "web2"],
        ["db1"],
    ]


SCENARIOS = (
    standalone_crashed_at_every_step_and_then_grown,
    standalone_cluster_undefined,
    members_made_standalone,
    wiped_at_every_step,
    only_server_wiped,
    wiped_while_the_others_are_down,
    wiped_with_a_list_of_only_itself,
    two_hosts_named_like_the_first_server,
    undefined_and_readmitted,
    cluster_undefined,
    server_removed,
    clone_of_a_stopped_node,
    wrong_secret,
)


@pytest.mark.slow
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_the_invariants_hold(scenario: Callable[[], None]) -> None:
    scenario()


@pytest.mark.slow
def test_a_cluster_forms_despite_a_crash_at_any_step() -> None:
    undisturbed = formed(1)
    assert undisturbed.reached == {"e1", "e2", "e3", "e4", "e6", "e7", "e8"}
    for step in range(1, undisturbed.steps + 1):
        assert len(formed(1, faults={step: "crash"}).clusters) == 1


@pytest.mark.slow
def test_a_wiped_server_is_replaced_despite_a_crash_at_any_step() -> None:
    def replaced(crash_after: int) -> int:
        world = formed()
        began = world.steps
        world.faults = {began + crash_after: "crash"}
        world.stop(world.named["db1"], wipe=True)
        world.start(world.named["db1"])
        world.settle()
        assert "e5" in world.reached and len(world.clusters) == 1
        return world.steps - began

    for step in range(1, replaced(0) + 1):
        replaced(step)


@pytest.mark.slow
def test_enrolment_converges_despite_lost_messages_and_several_crashes() -> None:
    for seed in range(25):
        crashes = dict.fromkeys(range(seed + 1, 400, 37), "crash")
        assert len(formed(seed, loss=0.2, faults=crashes).clusters) == 1


def silence_counts_as_consent(patch: pytest.MonkeyPatch) -> None:
    obstacles, missing = Applicant._bootstrap_obstacles, Applicant._servers_without_consent
    patch.setattr(
        Applicant,
        "_bootstrap_obstacles",
        lambda self, local, others: obstacles(self, local, [o for o in others if o.status or o.server == "db1"]),
    )
    patch.setattr(
        Applicant, "_servers_without_consent", lambda self, others: missing(self, [o for o in others if o.status])
    )
    patch.setattr(machine, "_duplicate_entries", lambda _: [])


def no_consent_needed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Applicant, "_servers_without_consent", lambda *_: [])


def announcements_are_ignored(patch: pytest.MonkeyPatch) -> None:
    real = Applicant._on_surveyed
    patch.setattr(Applicant, "_on_surveyed", lambda self, local, seen: real(self, local, machine.Surveyed(seen.probes)))


def workers_enrol_first(patch: pytest.MonkeyPatch) -> None:
    real = policy.definition_to_replace
    patch.setattr(
        policy, "definition_to_replace", lambda wanted, facts: real(wanted, msgspec.structs.replace(facts, servers=1))
    )


def wiped_server_keeps_its_vote(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ServerList, "all", property(lambda _: ()))


def undefine_excludes_nothing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(exclusions, "exclusion_keys", lambda *_: [])


def record_is_ignored(patch: pytest.MonkeyPatch) -> None:
    real = LocalSnapshot.holds
    patch.setattr(
        LocalSnapshot, "holds", property(lambda local: real.fget(msgspec.structs.replace(local, recorded="")))
    )


def promotion_is_repeated(patch: pytest.MonkeyPatch) -> None:
    real = Applicant.step

    def step(self: Applicant, local: LocalSnapshot, input: machine.Input) -> list[machine.Effect]:
        return real(self, msgspec.structs.replace(local, promoted=local.promoted and local.server), input)

    patch.setattr(Applicant, "step", step)


def same_id_means_same_host(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(policy, "_is_same_host", lambda application, node, _: node.id == application.id)


def proofs_ignore_the_secret(patch: pytest.MonkeyPatch) -> None:
    real = messages._mac
    patch.setattr(messages, "_mac", lambda _, *covered: real("", *covered))


def wiped_host_is_not_recognized(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(policy, "_is_same_host", lambda *_: False)


@pytest.mark.parametrize(
    ("mutant", "scenario", "invariant"),
    [
        (silence_counts_as_consent, wiped_while_the_others_are_down, "INV-40"),
        (no_consent_needed, two_hosts_named_like_the_first_server, "INV-40"),
        (announcements_are_ignored, wiped_with_a_list_of_only_itself, "INV-40"),
        (workers_enrol_first, only_server_wiped, "INV-40"),
        (wiped_server_keeps_its_vote, wiped_while_the_others_are_down, "INV-41"),
        (undefine_excludes_nothing, undefined_and_readmitted, "INV-42"),
        (record_is_ignored, cluster_undefined, "INV-42"),
        (record_is_ignored, standalone_cluster_undefined, "INV-42"),
        (promotion_is_repeated, server_removed, "INV-42"),
        (same_id_means_same_host, clone_of_a_stopped_node, "INV-43"),
        (proofs_ignore_the_secret, wrong_secret, "INV-43"),
        (wiped_host_is_not_recognized, wiped_while_the_others_are_down, "INV-44"),
    ],
)
def test_mutants_are_caught(
    mutant: Callable[[pytest.MonkeyPatch], None],
    scenario: Callable[[], None],
    invariant: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    mutant(monkeypatch)
    assert_violates(scenario, invariant)
