"""Repeated kills, the stop of a hung resource, and what is reported about units and mounts."""

import subprocess

import pytest
from covey.components.management.failover.component.running.hazards import collect_hazards, inspect_host
from covey.components.management.failover.guard.stopping import StopSequence
from covey.components.management.failover.host import processes
from covey.components.management.failover.host.mounts import find_mount_users, is_system_mount
from covey.components.management.failover.model.messages import Order, Status
from covey.components.management.failover.model.resources import observe_unit, observed_hazards
from covey.components.management.failover.model.steps import Kill
from covey.components.records.failover import Definition, ResourceRef
from covey.controllers.builtin.service.units import find_starters, parse_units, with_parts

DB, APP, SOCKET = ResourceRef("Service", "db"), ResourceRef("Service", "app"), ResourceRef("Service", "app.socket")
GROUP = Definition((DB, APP))


def test_a_kill_is_repeated_without_holding_up_the_remaining_stops() -> None:
    order, stop = Order("run", deadline=6.0, expires=10.0), StopSequence(6, [APP, DB], None)
    stop.advance(6, GROUP, order)
    (kill,) = stop.advance(8, GROUP, order)
    stop.killed(kill, "")
    repeated, verify = stop.advance(8.3, GROUP, order)
    assert repeated.repeated and not repeated.interrupt
    stop.done(8.3, verify, "stopped", "", GROUP, order, ())
    assert [(step.operation, step.ref) for step in stop.advance(8.3, GROUP, order)] == [("stop", DB)]
    stop.killed(repeated, "")
    assert [effect.repeated for effect in stop.advance(8.6, GROUP, order)] == [True]


@pytest.mark.parametrize(("failed", "killed_at"), [(APP, 30), (DB, 120)])
def test_the_failed_resource_gets_less_time_to_stop_than_a_healthy_one(failed, killed_at) -> None:
    order = Order("run", deadline=996.0, expires=1000.0)
    stop = StopSequence(0, [APP, DB], None, give_up_at=120, failed=failed)
    stop.advance(0, GROUP, order)
    assert stop.advance(killed_at - 1, GROUP, order) == []
    assert [type(effect) for effect in stop.advance(killed_at, GROUP, order)] == [Kill]


@pytest.mark.parametrize(
    ("properties", "socket", "starters"),
    [
        ("TriggeredBy=app.socket", "ActiveState=active", ["app.socket"]),
        ("TriggeredBy=app.socket", "ActiveState=inactive\nWantedBy=sockets.target", ["app.socket"]),
        ("TriggeredBy=app.socket", "ActiveState=inactive\nRequiredBy=app.service", []),
        ("RequiredBy=a.service\nUpheldBy=b.target\nOnFailureOf=c.service", "", ["a.service", "b.target", "c.service"]),
    ],
)
def test_the_units_that_start_a_unit_are_found(properties, socket, starters) -> None:
    units = parse_units(f"Id=app.service\n{properties}\n\nId=app.socket\nTriggers=app.service\n{socket}")
    assert find_starters(units, with_parts(units, "app.service")) == starters


def test_a_trigger_is_reported_unless_it_is_a_resource_of_the_service() -> None:
    observations = {APP: observe_unit(APP, {"StartedBy": ["app.socket"]})}
    (hazard,) = observed_hazards(GROUP, observations)
    assert "app.service is started by app.socket" in hazard.message
    with_socket = Definition((SOCKET, APP))
    assert list(observed_hazards(with_socket, observations)) == []


@pytest.mark.parametrize("mount", [ResourceRef("OcfHeartbeatFilesystem", "data"), ResourceRef("Service", "srv.mount")])
@pytest.mark.parametrize("fence", [(), ("true",)])
def test_a_mount_is_reported_unless_it_is_fenced(mount, fence) -> None:
    hazards = collect_hazards(inspect_host(Definition((mount,), fence=fence), None), Status())
    assert any("two hosts mount it" in hazard.message for hazard in hazards) == (not fence)


def test_system_mounts_and_plain_directories_have_no_users(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert all(map(is_system_mount, ["/", "/usr", "/var/lib", "/dev/shm", "/sys/fs/cgroup", str(tmp_path)]))
    assert not any(map(is_system_mount, ["/srv/data", "/var/lib/postgresql"]))
    assert find_mount_users("/") == find_mount_users(str(tmp_path)) == set()


@pytest.mark.parametrize("kernel_lists_children", [True, False])
def test_the_descendants_of_a_keeper_are_found(kernel_lists_children, tmp_path, monkeypatch) -> None:
    if not kernel_lists_children:
        monkeypatch.setattr(processes, "OWN_CHILDREN", tmp_path / "missing")
        monkeypatch.setattr(processes, "_read_pids", lambda directory, pattern: set())
    command = ["sh", "-c", "sh -c 'exec 3<&0; cat <&3 & echo $$ $!; wait'; true"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as keeper:
        descendants = set(map(int, keeper.stdout.readline().split()))
        assert len(descendants) == 2
        assert processes.find_processes([], keeper.pid, 0) == descendants
