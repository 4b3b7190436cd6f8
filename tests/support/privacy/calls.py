"""The arguments with which each method would reach the markers of a `Site`.

No argument has a marker other than `PUBLIC`, so a marker in a result or an error cannot be an echo.
"""

import itertools
import json
from typing import Any

from support.privacy.markers import find_markers, marker
from support.privacy.site import DURABLE_TOPIC, EVENTS_QUEUE, GROUP, OWN_QUEUE, OWN_TOPIC, PUBLIC, QUEUE, Site

Arguments = list[dict[str, Any]]


def each(**choices: Any) -> Arguments:
    """Return every combination of the choices that are tuples. A choice of None omits the argument."""
    lists = [values if isinstance(values, tuple) else (values,) for values in choices.values()]
    combinations = (dict(zip(choices, values, strict=True)) for values in itertools.product(*lists))
    return [{name: value for name, value in chosen.items() if value is not None} for chosen in combinations]


def topic_patterns(site: Site) -> list[str]:
    """Return the topics that any node retains, and each pattern that covers one."""
    retained = [event for node in site.cluster for event in node.call("bus", "retained", topic="*")]
    topics = {event["topic"] for event in retained}
    stems = {topic[: index + 1] for topic in topics for index, character in enumerate(topic) if character == "."}
    return sorted({"*", *topics, *(f"{stem}*" for stem in stems)})


def reaching_arguments(site: Site) -> dict[str, Arguments]:
    """Return the arguments by method. The role refuses the other methods before their arguments matter."""
    return {**_bus(site), **_queues(), **_dcm(site), **_failover(), **_groups(), **_registry(site), **_resources(site)}


def _bus(site: Site) -> dict[str, Arguments]:
    return {
        "bus.cancel": each(id=10**9),
        "bus.latencies": each(side="both"),
        "bus.links": each(peer=(None, 3)),
        "bus.retained": each(topic=tuple(topic_patterns(site))),
        "bus.subscriptions": each(topic=(None, "*")),
        "bus.tap_attach": each(payload=(False, True), last=600, lease=1),
        "bus.tap_detach": each(tap=10**9),
        "bus.tap_next": each(tap=(1, 2, 3), wait=0),
        "liveness.paths": each(network=None),
        "liveness.views": each(last=100),
    }


def _queues() -> dict[str, Arguments]:
    queues = (QUEUE, EVENTS_QUEUE, OWN_QUEUE, marker(PUBLIC))
    ids = ("ready", "done", "failed", "cancelled", "held")
    event = {"topic": DURABLE_TOPIC, "id": "new"}
    methods = {
        "cancel": each(queue=QUEUE, id="failed"),
        "disown": each(queue=QUEUE),
        "exchange": each(queue=queues, worker="reader", sequence=1, take=10),
        "job": each(queue=queues, id=ids),
        "statuses": each(queue=queues, ids=tuple([job_id] for job_id in ids)),
        "summary": each(queue=queues, id=ids),
        "jobs": each(queue=queues, state=(None, "failed")) + each(queue=QUEUE, failing=True),
        "pause": each(queue=QUEUE, paused=False),
        "publish": [event, {"topic": OWN_TOPIC, "id": "new"}],
        "publish_all": each(events=[event]),
        "put": each(queue=QUEUE, id=ids),
        "put_all": each(jobs=[{"queue": OWN_QUEUE, "id": "ready"}, {"queue": QUEUE, "id": "ready"}]),
        "remove": each(queue=QUEUE, id="failed"),
        "retry": each(queue=QUEUE, id=(None, "failed")),
        "subscribe": each(queue=OWN_QUEUE, topic=(DURABLE_TOPIC, "shopping.*", "*")),
        "unsubscribe": each(queue=EVENTS_QUEUE),
        "wait_ready": each(queue=QUEUE, wait=0),
    }
    return {f"covey-queue.{name}": arguments for name, arguments in methods.items()}


def _dcm(site: Site) -> dict[str, Arguments]:
    cluster = {"cluster_id": site.bus.call("dcm", "local")["cluster_id"]}
    plugins = tuple(plugin["name"] for plugin in site.bus.call("dcm", "plugins"))
    numbers = each(number=(None, 2))
    methods = {
        **dict.fromkeys(("address_ls", "network_traffic", "node_boot_log", "node_show"), numbers),
        **dict.fromkeys(("definition_gone", "whereabouts"), each(**cluster)),
        **dict.fromkeys(("log_audit", "log_show"), each(last=1000)),
        "called": each(**cluster, to="other"),
        "cluster_apply": each(text=json.dumps({"covey": 1, "responses": {}}), plan=True, prune=True),
        "cluster_diff": each(old=1),
        "cluster_dump": each(version=(None, 3)),
        "cluster_history": [{}],
        "cluster_places": each(numbers=[1, 2, 3]),
        "cluster_rollback": each(plan=True),
        "component_wake": each(name=("failover", "backups"), wait=0),
        "components_settled": each(wait=0),
        "enrol": each(body=b"", proof=b""),
        "join_message": each(body=b""),
        "local": [{}],
        "moved_away": each(**cluster, definition_id="0"),
        "network_explain": each(service="registry"),
        "node_assess": each(maintain=(False, True)),
        "plugin_why": each(name=plugins),
        "verdict": each(**cluster, definition_id="0"),
    }
    return {f"dcm.{name}": arguments for name, arguments in methods.items()}


def _failover() -> dict[str, Arguments]:
    names = ("web", "stuck", "blocked")
    return {
        "failover.dependents": each(settings=[], controllers=["exec"]),
        "failover.fence": each(name="n1", test=True),
        "failover.history": each(name=(None, *names)),
        "failover.predict": each(absent=([], ["n2"], ["n2", "n3"])) + each(standby=["n2"], loses_quorum=True),
        "failover.predict_labels": each(name="n2", labels={}),
        "failover.why": each(name=names),
    }


def _groups() -> dict[str, Arguments]:
    return {
        "groups.join": each(group=GROUP),
        "groups.members": each(group=GROUP),
        "groups.poll": each(group=GROUP, since=(None, 0, 1), wait=0),
        "groups.show": each(name=GROUP),
        "groups.transcript": each(name=GROUP),
    }


def _registry(site: Site) -> dict[str, Arguments]:
    listing = site.bus.call("registry", "ls", prefix="/", limit=1000)
    assert not listing["more"]
    all_keys = [item["key"] for item in listing["items"]]
    keys = tuple(key for key in all_keys if find_markers(key) <= {PUBLIC})
    parents = {key[: index + 1] for key in keys for index, character in enumerate(key) if character == "/"}
    # Without its slash, a prefix also covers its siblings: /app/shop those in /app/shopping.
    prefixes = sorted({*parents, *(parent[:-1] for parent in parents - {"/"}), "/app/locks/shop", "/app/locks/shop."})
    mixed = [[allowed, "/app/shopping/"] for allowed in ("/app/shop/", "/nodes/")]
    leases = tuple(dict.fromkeys(site.leases))
    foreign = "/app/shopping/cart"
    backup = site.bus.call("registry", "backup")
    return {
        "registry.backup_part": each(token=backup["token"], part=0),
        "registry.delete": each(key=foreign, if_revision=1),
        "registry.add_job": each(queue="bank", id="planted"),
        "registry.enqueue": each(key=("/app/shop", "/app/shop/lock", foreign), value=0, lease=leases),
        "registry.get": each(key=keys) + each(key=foreign, consistency="stale"),
        "registry.lease_grant": each(ttl=60),
        "registry.lease_renew": each(lease=leases),
        "registry.lease_revoke": each(lease=leases),
        "registry.lease_ttl": each(lease=leases),
        "registry.links": each(peer=0),
        "registry.ls": each(prefix=(*prefixes, *mixed))
        + each(prefix=tuple(sorted(parent for parent in parents if parent.count("/") <= 2)), limit=1)
        + each(prefix=("/app/shop/", "/app/shopping/"), after=(None, "/"), consistency="stale"),
        "registry.put": each(key=foreign, value=1, if_revision=1),
        "registry.system": each(kind=("group", "view")),
        "registry.txn": each(compare=[{"key": foreign, "mod_revision": 1}]),
        "registry.watch": each(prefix=(*prefixes, *mixed), from_revision=1, wait=0),
    }


def _resources(site: Site) -> dict[str, Arguments]:
    rows = [row for cls in ("Flag", "Note", "File") for row in site.bus.call("resources", "ls", cls=cls)["items"]]
    resources = [row for row in rows if row["node"] == 2]
    classes = tuple(entry["class"] for entry in site.bus.call("resources", "classes")["items"])
    marked = ("Flag", "Note", "File")
    conditions = ("loud", "quiet", "blind")
    contents = site.bus.call("registry", "ls", prefix="/content/")["items"]
    references = tuple({item["key"].rpartition("/")[2] for item in contents if "sha256:" in item["key"]})
    flag = {"cls": "Flag", "key": "needed", "of_node": 2}
    methods = {
        **dict.fromkeys(("class", "describe_class"), each(cls=marked, here=(False, True))),
        "action_wait": each(run=tuple(site.runs), wait=0),
        "actions": each(cls="Flag", of_node=2),
        "condition_ls": each(built_in=(False, True)),
        "condition_show": each(name=conditions),
        "condition_test": each(name=conditions),
        "content": each(reference=references),
        "deadline": each(**flag, action=(None, "Echo")),
        "deadline_local": each(cls="Flag"),
        "declaration": [{"cls": row["class"], "resource": row["id"]} for row in resources],
        "declared": each(fresh=False),
        "ls": each(cls=classes) + each(cls=marked, gone=True) + each(cls="Note", fresh=True, select='Text != ""'),
        "part": each(token="0", index=0),
        "read_local": each(cls=classes) + each(cls="Note", fresh=True),
        "response_show": each(name=("hook", "program")),
        "run": each(**flag, action=("Echo", "Fail"), arguments=(None, {"Text": "a"})),
        "select_local": each(cls=classes, select="true"),
        "show": [{"cls": row["class"], "key": row["key"], "of_node": 2} for row in resources]
        + each(**flag, fresh=True),
        "watch": each(cls=(None, *marked), from_revision=(None, 1), wait=0),
        "watch_local": each(cls=classes, wait=0),
    }
    reads = each(cls="Flag", key=({"Name": "needed"}, {"Name": "unreadable"})) + each(cls="Note", key={"Name": "kept"})
    reads += [{"cls": "File", "key": row["key"]} for row in resources if row["class"] == "File"]
    reads += each(cls="Host", key=site.bus.call("resources", "ls", cls="Host")["items"][0]["key"])
    return {f"resources.{name}": arguments for name, arguments in methods.items()} | {"controller.read": reads}
