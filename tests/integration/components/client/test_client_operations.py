"""`bus.cluster` and `bus.nodes` on the virtual clock. The manual's example restarts real daemons."""

import asyncio
from unittest.mock import Mock, patch

import pytest
from covey.components.daemon import restart
from covey.components.dcm.node.state import new_id
from covey.errors import (
    ChangedMeanwhile,
    Failed,
    InvalidFile,
    NotFound,
    Overloaded,
    Refused,
    RestartPostponed,
    UsageError,
    not_run,
)
from covey.testing import clock, cluster
from support.failover.pumps import SERVICE, pumps, wait_for_state

__all__ = ["clock", "cluster", "pumps"]  # fixtures

pytestmark = pytest.mark.slow


def test_a_program_applies_and_rolls_back_and_must_confirm_deletions(cluster, tmp_path, caplog) -> None:
    node = cluster(1, controllers={"file": {}})[1]
    settings = node.bus.cluster
    file = tmp_path / "cluster.yaml"
    source = tmp_path / "motd.txt"
    target = tmp_path / "motd"
    values = f"Path: {target}, Content: {{source: motd.txt}}, Validate: [grep, -q, hello, '{{path}}']"

    with pytest.raises(InvalidFile, match="cannot read"):
        node.run(settings.plan(file))
    with pytest.raises(UsageError, match="timeout"):
        node.run(settings.status(timeout="1m"))
    file.write_text(f"covey: 1\nresources: {{motd: {{class: File, values: {{{values}}}}}}}")
    source.write_text("hello")
    plan = node.run(settings.plan(file))
    assert plan.changed and not target.exists()
    for wrong in ({"yes": "false"}, {"undefine": "no"}, {"if_safe": None}, {"if_version": "1"}):
        with pytest.raises(UsageError, match="must be"):
            node.run(settings.apply(file, **wrong))
    first = node.run(settings.apply(file, if_version=plan.current_version))
    assert target.read_text() == "hello"

    source.write_text("hello again")
    with pytest.raises(ChangedMeanwhile):
        node.run(settings.apply(file, if_version=plan.current_version))
    node.run(settings.apply(file))
    source.write_text("invalid")
    with pytest.raises(Failed, match="the settings were applied, but"):
        node.run(settings.apply(file))

    async def fail_to_wait(*_) -> None:
        assert "is retried" in caplog.text  # The commit's warnings precede the wait.
        raise not_run(Overloaded("the queue is full"))

    failing_wait = patch("covey.components.operations.cluster.follow_rollout", fail_to_wait)
    with failing_wait, pytest.raises(Overloaded) as raised:
        node.run(settings.apply(file))
    assert raised.value.may_have_run
    node.run(settings.rollback(first.current_version))
    assert target.read_text() == "hello"

    file.write_text("covey: 1\nresources: {}")
    with pytest.raises(Refused, match=r"Delete resources/motd\?"):
        node.run(settings.apply(file, prune=True))
    with pytest.raises(Refused, match="Undefine File"):
        node.run(settings.apply(file, prune=True, undefine=True))
    emptied = node.run(settings.apply(file, prune=True, undefine=True, yes=True))
    assert emptied.changed and not target.exists()
    node.run(settings.rollback(first.current_version))
    with pytest.raises(Refused, match="-resources/motd"):
        node.run(settings.rollback(emptied.current_version))


def test_a_program_causes_no_outage_unless_it_says_so(pumps, cluster, tmp_path, monkeypatch, caplog) -> None:
    node, other = cluster(2, controllers={"pumps": {}})
    bus = node.bus
    file = tmp_path / "cluster.yaml"
    file.write_text(f"{SERVICE}    nodes: [n2]\n")
    node.run(bus.cluster.apply(file))
    assert wait_for_state(node, "running") == "n2"
    file.write_text(f"{SERVICE}    nodes: [n1]\n")

    for call, error, message in (
        (lambda: bus.cluster.apply(file), Refused, r"Interrupt water\?"),
        (lambda: bus.nodes.offline("n1"), Refused, "only registry server"),
        (lambda: bus.nodes.offline("n2"), Refused, "water on n2 will stop"),
        (lambda: bus.nodes.undefine("n2"), Refused, "yes=True"),
        (lambda: bus.nodes.undefine("n9"), NotFound, "n9"),
        (lambda: bus.nodes.restart("n1", force="no"), UsageError, "force"),
        (lambda: bus.nodes.undefine("n2", yes=True), Refused, "not safe"),
        (lambda: bus.nodes.restart("n2"), RestartPostponed, "isolation: inline"),
        (lambda: bus.nodes.restart(9), NotFound, "number 9"),
    ):
        with pytest.raises(error, match=message):
            node.run(call())

    rejoins = []

    async def rejoin(handlers) -> None:
        await other.bus.call("dcm", "node_offline", wait=True)
        await other.bus.call("dcm", "node_online")
        handlers._id = new_id()

    def supervisor(handlers):
        """Leaving and rejoining stands in for the restart of the daemon."""
        return Mock(restart_daemon=lambda: rejoins.append(asyncio.create_task(rejoin(handlers))))

    monkeypatch.setattr(restart.RestartHandlers, "_require_supervisor", supervisor)
    monkeypatch.setattr(restart, "_check_node_file", Mock())
    with pytest.raises(RestartPostponed, match="n1 is the only registry server"):
        node.run(other.bus.nodes.restart("n1"))
    with pytest.raises(TimeoutError):  # It is cancelled while it holds the lock and waits for that obstacle to go.
        node.run(asyncio.wait_for(bus.nodes.restart("n1"), 5))
    assert not node.run(bus.locks("covey."))
    assert node.run(bus.nodes.restart("n2")).services == ["water"]
    assert [task.done() for task in rejoins] == [True]
    assert pumps.journal == ["Start n2"]
    assert not node.run(bus.locks("covey."))

    assert node.run(bus.nodes.offline("n2", if_safe=False)).state == "offline"
    assert "water on n2 will stop" in caplog.text
    assert node.run(bus.nodes.online(2)).state == "online"
    assert node.run(bus.nodes.undefine("n2", if_safe=False, yes=True)).erased
