"""A node does not run beside one that is older than the previous release. Long suite `upgrade`."""

import pytest
from covey.errors import Preflight
from support.waiting import block_until
from upgrade.mixed_cluster import CURRENT, PYTHONS, bootstrap, form_with_three_servers, join, nodes_of
from upgrade.releases import PREVIOUS, V0_1, V0_4, V0_9

pytestmark = pytest.mark.long

OUTDATED = [V0_1, V0_4, V0_9]


def status_of(node):
    return node.call("dcm", "cluster_status")


def wait_for_state(node, state):
    return node.wait(f"the state {state}", lambda status: status["node_state"] == state, ask=("dcm", "cluster_status"))


def start_upgraded(node):
    node.python = PYTHONS[CURRENT]
    node.start()


def restart_upgraded(node):
    node.stop()
    start_upgraded(node)


@pytest.mark.parametrize("release", OUTDATED)
def test_a_node_that_is_upgraded_alone_waits_until_the_old_nodes_have_stopped(release):
    with nodes_of(release, release, release, isolation="inline") as cluster:
        first, second, third = form_with_three_servers(cluster)
        restart_upgraded(third)
        reason = wait_for_state(third, "failed")["reason"]
        assert "older than 0.10.0" in reason
        assert "stop covey on all nodes" in reason
        first.wait("a write", lambda _: True, ask=("registry", "put"), key="/app/key", value=1)
        assert [status_of(node)["node_state"] for node in (first, second)] == ["online", "online"]

        second.stop()
        restart_upgraded(first)
        third.wait_online()
        assert third.call("registry", "get", key="/app/key")["value"] == 1


@pytest.mark.parametrize("release", OUTDATED)
@pytest.mark.parametrize("is_server", [True, False])
def test_a_forgotten_node_is_taken_offline_and_the_cluster_goes_on(release, is_server):
    with nodes_of(release, release, release, isolation="inline") as cluster:
        first, second, forgotten = cluster
        if is_server:
            form_with_three_servers(cluster)
        else:
            bootstrap(first)
            join(first, second)
            join(first, forgotten)
        for node in (forgotten, second, first):
            node.stop()
        start_upgraded(first)
        start_upgraded(second)
        first.wait_online()
        second.wait_online()
        boot_ids = [node.call("dcm", "local")["boot_id"] for node in (first, second)]

        forgotten.start()
        wait_for_state(forgotten, "offline")
        block_until(lambda: "was taken offline" in first.log.read_text() + second.log.read_text())
        forgotten.call("dcm", "node_online")
        wait_for_state(forgotten, "offline")
        assert [node.call("dcm", "local")["boot_id"] for node in (first, second)] == boot_ids

        restart_upgraded(forgotten)
        wait_for_state(forgotten, "offline")
        forgotten.call("dcm", "node_online")
        forgotten.wait_online()


def test_a_node_does_not_join_the_previous_release_while_an_older_node_is_a_member():
    with nodes_of(PREVIOUS, V0_9, PREVIOUS, isolation="inline") as cluster:
        server, old, upgraded = cluster
        bootstrap(server)
        join(server, old)
        join(server, upgraded)
        restart_upgraded(upgraded)
        assert old.name in wait_for_state(upgraded, "failed")["reason"]
        assert status_of(old)["node_state"] == "online"
        restart_upgraded(old)
        old.wait_online()
        upgraded.wait_online()


@pytest.mark.parametrize("release", OUTDATED)
def test_an_outdated_node_is_not_defined(release):
    with nodes_of(CURRENT, release, isolation="inline") as cluster:
        member, old = cluster
        bootstrap(member)
        old.start()
        old.wait_up()
        with pytest.raises(Preflight, match=r"older than 0\.10\.0"):
            member.define(old)
        assert [node["name"] for node in status_of(member)["nodes"]] == [member.name]
        assert status_of(old)["node_state"] == "undefined"
