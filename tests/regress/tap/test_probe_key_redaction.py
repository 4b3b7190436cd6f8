"""Keys of probes were in taps and recordings: whoever had one could forge signs of life of that node."""

from __future__ import annotations

from collections.abc import Callable

from covey.bus import codec
from covey.bus.capture.redaction import REDACTED
from covey.testing import HostedCluster, clock, cluster

__all__ = ["clock", "cluster"]


def test_they_pass_and_are_not_shown(cluster: Callable[..., HostedCluster]) -> None:
    node = cluster(2)[1]
    wanted = {"filter": 'topic == "liveness.message.probekey"', "payload": True, "last": 600.0}
    tap = node.call("bus", "tap_attach", **wanted)["tap"]
    records = node.call("bus", "tap_next", tap=tap, wait=0.0)["records"]
    assert {codec.decode_body(record["body"], record["compressed"]) for record in records} == {REDACTED}
