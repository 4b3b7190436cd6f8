"""`covey doctor` lists the upgrade steps that it can see on a node of 0.9.0."""

import json

import pytest
from covey import __version__
from covey.cli.diagnostics import upgrade_steps
from covey.controllers.schema.content import content_reference
from covey.errors import Denied, Overloaded
from support.bus.other_users import UID, USER
from support.bus.samples import broker_status
from support.status import cluster_status, node_status

KEY = b"-----BEGIN PRIVATE KEY-----\nabc\n"
UNIT = {"class": "Service", "key": "nginx"}
RELOAD = [UNIT | {"action": "Reload"}]


def store(bus, values):
    items = [{"key": f"/failover/{key}", "value": value, "mod_revision": 1} for key, value in values.items()]
    bus.responses["registry", "ls"] = {"items": items, "revision": 1, "consistency": "linear", "more": False}


def connect(bus, uid, *patterns, role="look"):
    name = f"client-{uid}"
    counters = dict.fromkeys(("waiting", "queue", "queue_bytes", "subscriptions", "events_dropped"), 0)
    client = {"name": name, "services": [], "role": role, "uid": uid, "pid": 7, "unresponsive": False}
    bus.responses["bus", "status"]["parties"].append(client | counters)
    subscription = {"client": name, "services": [], "pid": 7, "builtin": False, "nodes": [], "all_nodes": True}
    subscription |= {"unreachable": [], "backlog": 0, "lost": 0, "lost_is_exact": True}
    bus.responses["bus", "subscriptions"]["subscriptions"] += [subscription | {"pattern": each} for each in patterns]


@pytest.fixture
def find_steps(covey, bus, tmp_path, monkeypatch):
    """Fake a node of 0.9.0 that needs no step, and return a function that lists its steps as lines."""
    nodes = [node_status(1) | {"labels": {"role": "web"}}, node_status(2), node_status(3)]
    bus.responses |= {
        ("dcm", "doctor"): [],
        ("dcm", "version"): "0.9.0",
        ("dcm", "cluster_dump"): {},
        ("dcm", "cluster_status"): cluster_status(nodes),
        ("bus", "status"): broker_status(),
        ("bus", "subscriptions"): {"subscriptions": [], "is_published": False, "plain_subscribers": 0},
        ("resources", "content"): lambda reference: KEY if reference == content_reference(KEY) else b"text",
    }
    store(bus, {})
    monkeypatch.setattr(upgrade_steps, "UNITS", tmp_path)

    def find():
        result = covey("doctor", "-o", "json")
        assert result.exit_code == 0, result.output
        *steps, limits = json.loads(result.stdout)["data"]
        assert "cannot see programs' code" in limits["message"]
        return [f"{step['message']} = {step['hint']}" for step in steps]

    return find


def test_an_upgraded_node_has_no_steps(covey, bus, find_steps):
    bus.responses["dcm", "version"] = __version__
    assert covey("doctor").stdout == "no problems found\n"


def test_a_service_is_named_with_the_nodes_that_nothing_protects(bus, find_steps):
    services = {
        "anywhere": {"resources": [UNIT]},
        "selected": {"resources": [UNIT], "selector": {"role": "web"}},
        "protected": {"resources": [UNIT], "nodes": ["n2", "n3"]},
        "fenced": {"resources": [UNIT], "fence": ["poweroff"]},
        "waived": {"resources": [UNIT], "fence": []},
        "address": {"resources": [{"class": "OcfHeartbeatIPaddr2", "key": "shop"}]},
    }
    protection = {"members/n2": {"has_watchdog": True}, "devices/pdu": {"agent": "fence_apc", "nodes": {"n3": ""}}}
    store(bus, protection | {f"services/{name}": definition for name, definition in services.items()})
    anywhere, selected = find_steps()
    assert "anywhere on n1:" in anywhere and "`fence: none` once all nodes are upgraded" in anywhere
    assert "selected on n1:" in selected


def test_only_the_settings_that_change_their_meaning_are_named(bus, find_steps):
    key, text = {"Content": content_reference(KEY)}, {"Content": content_reference(b"text")}
    bus.responses["dcm", "cluster_dump"] = {
        "applications": {"shop": {"users": [USER], "keys": ["/app/shop/", "/app/cart-"]}},
        "conditions": {"queues-full": {}, "mine": {}},
        "resources": {
            "exposed": {"class": "File", "values": {}, "per_node": {"n2": key}},
            "private": {"class": "File", "values": {"Mode": "0600"}, "per_node": {"n2": key}},
            "reloaded": {"class": "File", "values": text, "on_change": RELOAD},
            "checked": {"class": "File", "values": text, "on_change": RELOAD, "rollout": {}},
            "note": {"class": "Note", "values": {"About": {"resource": "a", "attribute": "B"}}},
        },
    }
    grant, condition, undo, reference, mode = find_steps()
    assert grant.startswith("/app/cart- of the application shop")
    assert condition.startswith("the condition queues-full")
    assert undo.startswith("a change of reloaded will") and "rollout: {timeout: 10m}" in undo
    assert reference.startswith("About of note")
    assert mode.startswith("the file exposed") and "Mode: '0600'" in mode


def test_a_grant_of_a_single_key_needs_no_step(bus, find_steps):
    bus.responses["dcm", "cluster_dump"] = {"applications": {"shop": {"users": [USER], "keys": ["/app/rate"]}}}
    empty = bus.responses["registry", "ls"]
    items = [{"key": "/app/rate", "value": 1, "mod_revision": 1}]
    bus.responses["registry", "ls"] = lambda prefix, **_: empty | {"items": items if prefix == "/app/rate" else []}
    assert find_steps() == []
    items.append(items[0] | {"key": "/app/rate2"})
    assert len(find_steps()) == 1


def test_a_unit_that_names_an_old_python_is_named(find_steps, tmp_path):
    for name, python in {"covey": "python3.11", "covey-web": "python3.14", "other": "python3.11"}.items():
        (tmp_path / f"{name}.service").write_text(f"[Service]\nExecStart=/opt/covey/bin/{python} -P -m covey.cli\n")
    (step,) = find_steps()
    assert "covey.service starts /opt/covey/bin/python3.11" in step


def test_connected_programs_are_compared_with_their_grants(bus, find_steps):
    bus.responses["dcm", "cluster_dump"] = {"applications": {"shop": {"users": [USER], "topics": ["shop.*"]}}}
    bus.responses["bus", "status"]["plain_subscribers"] = 1
    connect(bus, UID, "shop.paid", "liveness.clock", "mail.sent", "dcm.state")
    connect(bus, 54321)
    connect(bus, 54322, "mail.sent", role="operator")
    topic, reserved, stranger, plain = find_steps()
    assert "add 'mail.sent' to `applications.shop.topics`" in topic
    assert "'dcm.state'" in reserved and "security.roles.operator" in reserved
    assert "user 54321 has no role and no application" in stranger
    assert "events.sock" in plain


def test_a_check_that_cannot_run_says_why(bus, find_steps):
    bus.responses["registry", "ls"] = Denied("it needs the role operator")
    bus.responses["dcm", "cluster_dump"] = Overloaded("it is busy")
    services, settings, programs = find_steps()
    assert "could not be checked for the upgrade: it needs the role operator = run `covey doctor` as root" in services
    assert all("could not be checked for the upgrade: it is busy" in each for each in (settings, programs))
