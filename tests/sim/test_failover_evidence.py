"""Rebuilt hosts and restores within a long lease, and what the commands report meanwhile. The hosts are the judge."""

from collections import Counter
from collections.abc import Callable
from functools import partial
from unittest.mock import Mock

import covey
import pytest
from covey.components.management.alerts.health.listings import service_listing
from covey.components.management.failover.component.commands import outcomes
from covey.components.management.failover.component.explanations import explain
from covey.components.management.failover.component.running.machine import ServiceMachine
from covey.components.management.failover.model.placement import Situation
from covey.components.records.failover import State
from msgspec.structs import replace
from support.failover.service_world import ADDRESS, BROKEN, SERVER, WEB, Host, World, observe
from support.seeds import random_seeds

pytestmark = pytest.mark.slow

LEASE_SECONDS = 30
REPORT_SECONDS = 4.2
"""For how long a report may outlast its host."""

FAULTS = (
    *("partition", "partition", "kill", "power", "heal", "heal", "heal", "heal", "pause"),
    *("move", "move", "stop", "standby", "rebuild", "back up", "restore"),
)


class LongLeaseWorld(World):
    """Commands wait for their conditions, and are checked against the hosts at the moment when they succeed."""

    def __init__(self, seed: int, *, stormy: bool = True) -> None:
        super().__init__(seed)
        self.definition = replace(self.definition, lease=LEASE_SECONDS)
        self.stormy = stormy
        self.relies_on_fencing = False  # Nobody can fence a host whose name is taken, or whose claim is forgotten.
        self.faults = FAULTS
        self.backup = (self.state, self.lock)
        self.commands: dict[str, tuple[Callable[[Situation], bool], Callable[[], bool]]] = {}
        self.results = Counter[str]()
        self.ran_at = dict.fromkeys(WEB.nodes, -REPORT_SECONDS)

    def inject(self, fault: str, host: Host) -> None:
        name = host.name
        match fault:
            case "rebuild":
                self.rebuild(host)
            case "back up":
                self.backup = (self.state, self.lock)
            case "restore" if not any(each.runner.order.mode == "leave" for each in self.active_hosts):
                self.restore_backup(held=self.random.random() < 0.5)  # No lease would end a forgotten pause.
            case "stop" if not self.state.paused:
                self.state = replace(self.state, stopped=True, target="")
                self.commands["stop"] = outcomes.has_stopped, lambda: not self.active_hosts
            case "move":
                self.state = replace(self.state, target=name)
                self.commands["move"] = partial(outcomes.has_arrived, node=name), partial(self.is_only_on, name)
            case "standby":
                self.standby = frozenset([name])
                self.commands["standby"] = partial(outcomes.has_left, node=name), partial(self.is_not_on, name)
            case "partition" | "kill" | "power" | "heal" | "pause":
                super().inject(fault, host)

    def is_not_on(self, name: str) -> bool:
        return all(host.name != name for host in self.active_hosts)

    def is_only_on(self, name: str) -> bool:
        has_run = self.now - self.ran_at[name] < REPORT_SECONDS
        return has_run and all(host is self.hosts[name] for host in self.active_hosts)

    def rebuild(self, host: Host) -> None:
        """Cut a host off, and give its name to a new one. `node undefine` waits until it has left the view."""
        host.connected = False
        self.former_hosts = [each for each in (*self.former_hosts, host) if each.active or each.token]
        self.members.pop(host.name, None)
        self.hosts[host.name] = Host(host.name, self, f"definition at {self.now}")
        self.commands.pop("move", None)

    def restore_backup(self, *, held: bool) -> None:
        """The backup's lease begins again. The daemons restart, and the commands that were waiting fail."""
        self.state, lock = self.backup
        self.lock = lock and lock._replace(expires=self.now + LEASE_SECONDS)
        self.tokens += 1
        self.restore = (self.tokens, self.now)
        self.held = held
        self.members.clear()
        self.commands.clear()
        for host in self.hosts.values():
            host.restart()

    def tick(self) -> None:
        super().tick()
        self.ran_at |= {host.name: self.now for host in self.active_hosts}
        for command, (condition, is_true) in list(self.commands.items()):
            try:
                if not condition(self.situation()):
                    continue
                assert is_true(), f"{command} has succeeded falsely at {self.now:.1f} s"
                self.results[f"{command} succeeded"] += 1
            except covey.Failed:
                self.results[f"{command} failed"] += 1
            del self.commands[command]


def storm(seed: int) -> LongLeaseWorld:
    world = LongLeaseWorld(seed)
    world.run(400)
    world.stormy = False
    world.heal()
    world.resume()
    if world.former_hosts or world.state.unguarded:  # An operator turns the former hosts off.
        world.run(LEASE_SECONDS + 5)
        world.former_hosts.clear()
        if world.situation().is_left_on_former_host:
            world.state = world.state.ended()
    for host in world.hosts.values():  # An operator repairs the failed stops.
        host.stop_fault = ""
    world.run(10)
    if world.state.blocked:
        world.state = replace(world.state.unblocked(), epoch=world.state.epoch + 1)
    world.run(2 * LEASE_SECONDS + 10)
    assert [len(host.active) for host in world.active_hosts] == [2], world.situation()
    assert not world.commands
    return world


@pytest.mark.parametrize("seed", random_seeds(3))
def test_a_service_never_runs_twice_and_no_command_succeeds_falsely(seed: int) -> None:
    storm(seed)


def running_on_n2() -> LongLeaseWorld:
    """Return a world without faults or fencing, whose backup is from when n1 had the service."""
    world = LongLeaseWorld(2, stormy=False)
    world.run(5)
    world.inject("back up", world.hosts["n1"])
    world.inject("move", world.hosts["n2"])
    world.run(10)
    assert (world.active_hosts, world.results) == ([world.hosts["n2"]], {"move succeeded": 1})
    world.results.clear()
    return world


TAKEOVER = ["stop n2.server", "stop n2.address", "start n1.address", "start n1.server"]


def rebuild_the_owner() -> None:
    world = running_on_n2()
    world.rebuild(world.hosts["n2"])
    assert observe(world, 10) == []
    assert explain.summary(world.situation())[:2] == ("unknown", "n2")
    assert observe(world, LEASE_SECONDS) == TAKEOVER


def rebuild_the_owner_of_a_paused_service() -> None:
    world = running_on_n2()
    world.inject("pause", world.hosts["n2"])
    world.run(3)
    world.rebuild(world.hosts["n2"])
    world.resume()
    assert observe(world, 2 * LEASE_SECONDS) == []
    assert explain.is_owner_lost(world.situation())


def restore_while_the_owner_is_cut_off(*, has_lock: bool = True) -> None:
    world = running_on_n2()
    world.backup = world.backup if has_lock else (State(), None)
    world.hosts["n2"].connected = False
    world.restore_backup(held=False)
    assert observe(world, LEASE_SECONDS + 10) == TAKEOVER


def restore_and_rebuild_the_owner() -> None:
    """All nodes report, so only the wait for a lease helps."""
    world = running_on_n2()
    world.restore_backup(held=False)
    world.rebuild(world.hosts["n2"])
    assert observe(world, LEASE_SECONDS + 10) == TAKEOVER


def pause_after_a_restore_and_lose_the_owner() -> None:
    world = running_on_n2()
    world.backup = (State(), None)
    world.restore_backup(held=True)
    world.inject("pause", world.hosts["n2"])
    world.run(3)
    with pytest.raises(covey.Failed, match="does not record that it is active on n2"):
        outcomes.is_left_running(world.situation())
    world.hosts["n2"].connected = world.held = False
    world.resume()
    assert observe(world, LEASE_SECONDS + 10) == TAKEOVER


def lose_the_namesake_of_a_paused_owner() -> None:
    world = running_on_n2()
    world.definition = replace(world.definition, fence=("off",))
    world.inject("pause", world.hosts["n2"])
    world.run(3)
    world.rebuild(world.hosts["n2"])
    world.hosts["n2"].connected = False
    world.resume()
    assert observe(world, 2 * LEASE_SECONDS) == []
    assert world.hosts["n2"].daemon, "it was fenced"


def stop_while_the_owner_is_cut_off() -> None:
    world = running_on_n2()
    world.hosts["n2"].connected = False
    world.inject("stop", world.hosts["n1"])
    world.run(LEASE_SECONDS + 1)
    assert world.results == {"stop failed": 1}


def trust_the_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Host, "has_taken", lambda *_: True)


def forget_the_definition(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Situation, "is_left_on_former_host", False)


def trust_the_restored_owner(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ServiceMachine, "_may_be_active", lambda *_: False)


def trust_the_backup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Situation, "has_lost_record", False)


def wait_only_for_absent_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    def has_lost_record(situation: Situation) -> bool:
        return situation.forgotten_lease_seconds > 0 and len(situation.members) < len(WEB.nodes)

    monkeypatch.setattr(Situation, "has_lost_record", property(has_lost_record))


def take_silence_for_a_stop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outcomes, "has_stopped", lambda situation: explain.summary(situation).state == "unknown")


@pytest.mark.parametrize(
    ("scenario", "mutant"),
    [
        (rebuild_the_owner, trust_the_name),
        (rebuild_the_owner_of_a_paused_service, forget_the_definition),
        (restore_while_the_owner_is_cut_off, trust_the_backup),
        (partial(restore_while_the_owner_is_cut_off, has_lock=False), trust_the_backup),
        (restore_and_rebuild_the_owner, wait_only_for_absent_nodes),
        (pause_after_a_restore_and_lose_the_owner, trust_the_restored_owner),
        (lose_the_namesake_of_a_paused_owner, forget_the_definition),
        (stop_while_the_owner_is_cut_off, take_silence_for_a_stop),
    ],
)
def test_a_scenario_is_safe_and_fails_without_its_rule(scenario, mutant, monkeypatch: pytest.MonkeyPatch) -> None:
    scenario()
    mutant(monkeypatch)
    with pytest.raises(AssertionError, match=r"active on|succeeded falsely"):
        scenario()


def test_a_rebooted_owner_waits_for_its_lease_and_a_restarted_daemon_does_not() -> None:
    world = running_on_n2()
    world.hosts["n2"].restart()
    assert observe(world, 2 * LEASE_SECONDS) == []
    world.hosts["n2"].power_off()
    world.heal()
    assert observe(world, LEASE_SECONDS - 1) == []
    online = Mock(state="online")
    online.name = "n2"
    (listed,) = service_listing([explain.row(world.situation())], {}, [online]).rows
    assert listed.values["Down"] is True
    assert observe(world, 10) == ["start n1.address", "start n1.server"]


@pytest.mark.parametrize(("command", "node"), [("stop", "n1"), ("move", "n1"), ("standby", "n2")])
def test_a_command_fails_at_once_if_a_pause_has_left_the_service_on_a_silent_node(command, node) -> None:
    world = running_on_n2()
    world.inject("pause", world.hosts["n2"])
    world.run(3)
    world.hosts["n2"].connected = False
    world.run(5)
    world.resume()
    world.inject(command, world.hosts[node])
    world.tick()
    assert world.results == {f"{command} failed": 1}


def test_an_owner_that_has_kept_its_lock_through_a_restore_is_not_interrupted() -> None:
    world = running_on_n2()
    world.inject("back up", world.hosts["n2"])
    world.restore_backup(held=False)
    assert observe(world, 2 * LEASE_SECONDS) == []
    assert explain.summary(world.situation()) == ("running", "n2", "")


def test_a_service_that_is_found_after_a_restore_is_adopted_when_the_lease_is_over() -> None:
    world = LongLeaseWorld(2, stormy=False)
    world.run(5)
    world.inject("back up", world.hosts["n1"])
    world.hosts["n1"] = Host("n1", world, "restored")
    world.hosts["n1"].active = {ADDRESS, SERVER}
    world.restore_backup(held=False)
    assert observe(world, LEASE_SECONDS + 5) == []
    assert explain.summary(world.situation()) == ("running", "n1", "")


@pytest.mark.parametrize(
    ("before", "after", "outcome"),
    [
        ((), (ADDRESS, SERVER), "running"),
        ((), (BROKEN,), "failed"),
        ((ADDRESS,), (ADDRESS, SERVER), "running"),
        ((ADDRESS,), (BROKEN, ADDRESS), "failed"),
        ((ADDRESS,), (ADDRESS, BROKEN), "failed"),
    ],
)
def test_an_apply_waits_until_a_definition_runs_or_has_failed_on_all_nodes(before, after, outcome) -> None:
    world = LongLeaseWorld(2, stormy=False)
    world.definition = replace(world.definition, failure_window=600)
    if before:
        world.edit(*before)
        world.run(5)
    world.edit(*after)
    world.run(0 if before else 1)  # The model does not tell which nodes are online, so they must have reported.
    while (found := outcomes.assess_start(world.situation()).outcome) == "starting" and world.now < 200:
        world.tick()
    assert found == outcome
    if outcome == "running":
        assert [host.active for host in world.active_hosts] == [set(after)]
    if after == (ADDRESS, BROKEN):  # An addition moves nothing.
        assert [host.active for host in world.active_hosts] == [{ADDRESS}]
    elif outcome == "failed":
        assert {f"start {node}.broken" for node in WEB.nodes} <= set(world.journal)
