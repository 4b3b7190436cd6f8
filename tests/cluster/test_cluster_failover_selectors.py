"""A failover service that selects two real daemons by a label."""

import pytest
from support.failover.flags import failover, handed

pytestmark = pytest.mark.cluster

WEB = {"role": "web"}


@pytest.mark.extended
def test_a_service_follows_the_labels_and_a_reload_warns_before_it_takes_the_last_node(start_flags) -> None:
    flags = start_flags(2, up=False)
    first, second = flags.cluster
    first.write_labels(WEB)
    flags.cluster.up()
    failover(first, "define", flags.file(nodes=WEB, lease="10m"))
    flags.wait(first, "running", "n1")
    assert flags.journal() == ["start n1.a", "start n1.b"]

    first.write_labels({})
    assert "web on n1 will stop" in first.covey("reload", "--plan").err
    refused = first.covey("reload", "--if-safe")
    assert refused.code == 5 and "web on n1 will stop" in refused.err
    (row,) = failover(first, "ls")
    assert (row["selector"], row["nodes"]) == (WEB, ["n1"])

    second.write_labels(WEB)
    assert second.covey("reload", "--if-safe").code == 0
    flags.wait_standby(first, "n2")
    assert "web on n1 will move, probably to n2" in first.covey("reload", "--if-safe").err
    flags.wait(first, "running", "n2")
    assert flags.journal() == handed("n1", "n2")

    assert second.stop() == 0
    second.write_labels({})
    second.start()
    flags.wait_for_row(first, lambda row: "no node has the label role=web" in row["reason"])
    assert flags.journal() == ["stop n2.b", "stop n2.a"]
