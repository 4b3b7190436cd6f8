"""`covey node ls` shows the version that each node runs."""

import json

from covey.errors import Timeout
from support.status import cluster_status, node_status


def list_nodes(covey, bus, responses, states):
    nodes = [node_status(number, state) for number, state in enumerate(states, 1)]
    bus.responses["dcm", "cluster_status"] = cluster_status(nodes)
    bus.responses["dcm", "version"] = lambda: responses[bus.options[-1]["node"] or 1]
    output = json.loads(covey("node", "ls", "-o", "json").stdout)
    return [node["version"] for node in output["data"]], output["warnings"]


def test_mixed_versions_are_shown_with_a_warning(covey, bus):
    versions, warnings = list_nodes(covey, bus, {1: "0.9.0", 2: "0.10.0"}, ["online", "online"])
    assert versions == ["0.9.0", "0.10.0"]
    assert warnings == ["the nodes run different versions of covey: 0.10.0, 0.9.0"]


def test_the_version_of_a_silent_or_offline_node_is_unknown(covey, bus):
    result = list_nodes(covey, bus, {1: "0.9.0", 2: Timeout("no response")}, ["online", "online", "offline"])
    assert result == (["0.9.0", None, None], [])
