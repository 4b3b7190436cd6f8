"""A user without a role sees that things fail, but not the errors, which quote settings and values."""

import json
import os
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from covey.testing import Cluster, Node
from support.nodes.as_other_user import call_as
from support.waiting import block_until

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.xdist_group("status_without_role"),
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user"),
]

NOBODY = 65534
SECRET = "hunter2"
FAIL = ["sh", "-c", f"echo {SECRET} >&2; exit 1"]
PUMP = {
    "version": 1,
    "key": ["Name"],
    "attributes": {
        "Name": {"type": "string", "kind": "persistent"},
        "Text": {"type": "string", "kind": "persistent", "writable": True, "optional": True},
        "Level": {"type": "uint32", "kind": "dynamic"},
        "Running": {"type": "bool", "kind": "dynamic"},
    },
    "actions": {"Start": {}, "Stop": {}, "Say": {"arguments": {"Text": {"type": "string", "default": SECRET}}}},
    "exec": {
        "resources": [{"Name": "first"}, {"Name": "second"}],
        "get": ["echo", f"Text={SECRET}"],
        "command": ["sh", "-c", "echo Level=7; echo Running=false"],
        "set": FAIL,
        "actions": {"Start": FAIL, "Stop": ["true"], "Say": ["true"]},
    },
}
SETTINGS = {"covey": 1, "controllers": {"exec": {"options": {"classes": {"Pump": PUMP}}}}}
FAULTS = {
    "failover": {"pump": {"resources": [{"class": "Pump", "key": "first"}], "restarts": 0, "fence": "none"}},
    "conditions": {"wet": {"class": "Pump", "event": f'Text == "{SECRET}"'}},
    "resources": {"text": {"class": "Pump", "values": {"Name": "second", "Text": "other"}}},
}
CALLS: dict[str, dict[str, Any]] = {
    "backups.ls": {},
    "dcm.doctor": {},
    "dcm.local": {},
    "failover.last_known": {},
    "failover.ls": {},
    "resources.class": {"cls": "Pump", "here": True},
    "resources.condition_ls": {},
    "resources.condition_silences": {},
    "resources.declared": {},
    "resources.rollout_status": {},
    "resources.select_local": {"cls": "Pump", "select": "true"},
}


def call_as_nobody(node: Node, calls: dict[str, dict[str, Any]]) -> dict[str, Any]:
    outcomes = call_as(NOBODY, node.state, *[(*name.split("."), arguments) for name, arguments in calls.items()])
    return dict(zip(calls, outcomes, strict=True))


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    with closing(Cluster(1, isolation="inline", hardware=True, fresh=True)) as cluster:
        cluster.folder.chmod(0o711)
        cluster.up()
        node = cluster[1]
        node.call("dcm", "cluster_apply", text=json.dumps(SETTINGS), timeout=60)
        cluster.wait_ready(allow_failed=True)
        backups = {"backups": {"daily": {"directory": str(cluster.folder / SECRET), "every": "1d"}}}
        node.call("dcm", "cluster_apply", text=json.dumps(SETTINGS | FAULTS | backups), timeout=60)
        node.call("resources", "condition_silence", name="wet", seconds=600, reason=SECRET)
        for name in ("failover", "backups"):
            node.call("dcm", "component_wake", name=name)
        for service, method in (("failover", "ls"), ("resources", "rollout_status"), ("resources", "declared")):
            block_until(lambda service=service, method=method: SECRET in str(node.call(service, method)), method)
        yield node


def test_status_methods_respond_without_the_text_that_an_admin_gets(node: Node) -> None:
    outcomes = call_as_nobody(node, CALLS)
    assert [name for name, outcome in outcomes.items() if "error" in outcome or SECRET in str(outcome)] == []
    row = outcomes["resources.select_local"]["result"]["items"][0]
    assert row["attributes"] == {"Name": "first", "Level": 7, "Running": False}
    assert outcomes["dcm.local"]["result"]["settings"] == {}
    assert {"doctor.failover_down", "doctor.drift"} <= {each["code"] for each in outcomes["dcm.doctor"]["result"]}
    assert SECRET in str(node.call("dcm", "doctor"))


def test_an_expression_cannot_test_a_value(node: Node) -> None:
    calls = {
        "resources.select_local": {"cls": "Pump", "select": f'Text == "{SECRET}"'},
        "resources.class": {"cls": "Pump"},
    }
    assert [outcome.get("error") for outcome in call_as_nobody(node, calls).values()] == ["bus.denied"] * 2
