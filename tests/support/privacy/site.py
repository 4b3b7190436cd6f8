"""Three real nodes with a marker in every place where users' data can go.

The application `shopping` and root own the data. The application `shop`, whose names are prefixes of theirs, owns only
the marker `OWN`.
"""

import json
import pwd
import socket
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import covey
from covey.components.interfaces.queue import CALLER_HEADER, METHOD_HEADER
from covey.errors import CoveyError
from covey.testing import SHIPPED, Cluster

from support.failover.devices import Devices
from support.nodes.as_other_user import call_as
from support.privacy.markers import find_markers, marker
from support.waiting import block_until

OWNER, NEIGHBOUR = "daemon", "bin"
"""The users of `shopping` and `shop`."""

OWN = "own"
PUBLIC = "name"
"""The marker in the names of a resource and a queue, which metrics need."""

QUEUE, EVENTS_QUEUE, OWN_QUEUE = "shopping.jobs", "shopping.events", "shop.jobs"
TOPIC, DURABLE_TOPIC, OWN_TOPIC = "shopping.news", "shopping.orders", "shop.news"
GROUP = "buyers"

TEXT = {"type": "string", "kind": "persistent"}

SCRIPT = """\
note=notes/$COVEY_NODE_NAME.$COVEY_KEY_Name
case $1.$COVEY_KEY_Name in
    get.*) [ ! -e "$note" ] || echo "Text=$(cat "$note")" ;;
    set.broken) echo "cannot write $COVEY_VALUE_Text: {changeerror}" >&2; exit 1 ;;
    set.*) echo "$COVEY_VALUE_Text" >"$note" ;;
    undefine.*) rm "$note" ;;
    list.*) ls notes | sed -n "s/^$COVEY_NODE_NAME\\./Name=/p" ;;
    search.*) [ ! -e "lost.$COVEY_NODE_NAME" ] || {{ echo {discoveryerror} >&2; exit 1; }} ;;
    read.unreadable) echo {readerror} >&2; exit 1 ;;
    read.*) [ -e "$note.on" ] && running=1; echo "Running=${{running:-0}} Level=7 Words={attribute}" ;;
    start.stuck) echo {starterror} >&2; exit 1 ;;
    start.*) touch "$note.on" ;;
    stop.*) rm -f "$note.on" ;;
    echo.*) echo Said={actionresult} ;;
    fail.*) echo {actionerror} >&2; exit 1 ;;
esac
"""


class Site:
    """`places` has the name of each marker that was put somewhere."""

    def __init__(self, cluster: Cluster, stack: ExitStack) -> None:
        self.cluster, self.folder, self._stack = cluster, cluster.folder, stack
        self.places: set[str] = set()
        self.key_file = self.folder / "key.pem"
        self.leases: list[str] = []
        self.runs: list[str] = []
        self.settings: dict[str, Any] = {}
        self._private = self.folder / "private"
        self._private.mkdir(0o700)
        self._buses = {node.number: stack.enter_context(covey.connect_sync(node.state)) for node in cluster}
        self.bus = self._buses[1]

    def mark(self, place: str) -> str:
        self.places.add(place)
        return marker(place)

    def __getitem__(self, place: str) -> str:
        """Fill in a placeholder of `SCRIPT`."""
        return self.mark(place)

    def fill(self) -> None:
        self._configure()
        self._store_keys()
        self._run_jobs()
        self._use_group()
        self._run_actions()
        self._declare()
        self._wait_for_failures()
        for bus in self._buses.values():
            bus.publish("shopping.state", self.mark("retained"))
        self.bus.publish(OWN_TOPIC, marker(OWN))
        self._stack.enter_context(self._buses[3].serve("shopping", {"buy": self._buy}))

    def make_traffic(self) -> None:
        """Cause the messages that only a listener can see."""
        for bus in self._buses.values():
            with covey.headers({"note": self.mark("header")}):
                bus.publish(TOPIC, self.mark("event"))
                bus.publish(DURABLE_TOPIC, self.mark("durable"), durable=True, id=self.mark("eventid"))
                bus.call("shopping", "buy", item=self.mark("argument"), node=3)
                with suppress(CoveyError):
                    bus.call("shopping", "buy", item="", node=3)
            bus.call("registry", "put", key="/app/shopping/cart", value=self.mark("value"))
        self.bus.call("groups", "broadcast", group=GROUP, body=self.mark("message"))
        self.bus.call("groups", "broadcast", group=GROUP, body=self.mark("message"), fast=True)
        self._run_actions()
        self.bus.call("resources", "set", cls="Note", key="loose", of_node=2, values={"Text": self.mark("change")})

    def _buy(self, item: str) -> str:
        if not item:
            raise CoveyError(self.mark("callerror"))
        return self.mark("reply")

    def _apply(self, **sections: Any) -> None:
        self.settings |= sections
        text = json.dumps({"covey": 1, **self.settings})
        self.bus.call("dcm", "cluster_apply", text=text, file=self.mark("filename"), prune=True, timeout=60)

    def _classes(self) -> dict[str, Any]:
        (self._private / "notes").mkdir()
        for node in self.cluster:
            (self._private / "notes" / f"{node.name}.loose").write_text(self.mark("persistent"))
        (self._private / "run.sh").write_text(SCRIPT.format_map(self))

        def command(verb: str) -> list[str]:
            return ["sh", "-c", f"cd {self._private} && . ./run.sh", self.mark("option"), verb]

        dynamic = {"Running": "bool", "Level": "uint32", "Words": "string"}
        names = ("web", "stuck", "blocked", "needed", "unreadable", marker(PUBLIC))
        text = {"type": "string", "default": self.mark("default")}
        echo = {"arguments": {"Text": text}, "result": {"Said": {"type": "string"}}}
        flag = {
            "summary": self.mark("description"),
            "attributes": {"Name": TEXT, "Label": TEXT}
            | {name: {"type": kind, "kind": "dynamic"} for name, kind in dynamic.items()},
            "actions": {"Start": {}, "Stop": {}, "Echo": echo, "Fail": {}},
            "exec": {
                "resources": [{"Name": name, "Label": self.mark("label")} for name in names],
                "command": command("read"),
                "actions": {name: command(name.lower()) for name in ("Start", "Stop", "Echo", "Fail")},
            },
        }
        note = {
            "attributes": {"Name": TEXT, "Text": TEXT | {"writable": True, "optional": True}},
            "exec": {"discover": command("list")} | {verb: command(verb) for verb in ("get", "set", "undefine")},
        }
        lost = {"attributes": {"Name": TEXT}, "exec": {"discover": command("search")}}
        classes = {"Flag": flag, "Note": note, "Lost": lost}
        return {name: {"version": 1, "key": ["Name"], **each} for name, each in classes.items()}

    def _configure(self) -> None:
        def grant(name: str, user: str) -> dict[str, Any]:
            patterns = dict.fromkeys(("locks", "services", "topics", "queues"), (f"{name}.*",))
            return {"users": [user], "keys": [f"/app/{name}"], **patterns}

        self._apply(
            controllers={"exec": {"options": {"classes": self._classes()}}},
            applications={"shop": grant("shop", NEIGHBOUR), "shopping": grant("shopping", OWNER)},
        )
        block_until(lambda: self._count("Note") == 3)
        self.cluster.wait_ready(allow_failed=True)
        self._apply(**self._alerts(), **self._services(), backups=self._backups())
        for name, resource in (("quiet", None), ("loud", "Name=web")):
            reason = self.mark("silence")
            self.bus.call("resources", "condition_silence", seconds=3600, reason=reason, name=name, resource=resource)

    def _count(self, cls: str) -> int:
        with suppress(CoveyError):
            return len(self.bus.call("resources", "ls", cls=cls)["items"])
        return 0

    def _alerts(self) -> dict[str, Any]:
        closed = self._stack.enter_context(socket.socket())
        closed.bind(("127.0.0.1", 0))  # It does not listen, so the webhook fails.
        url = f"http://127.0.0.1:{closed.getsockname()[1]}/{self.mark('url')}"
        responses = {
            "hook": {
                "webhook": {"url": url, "headers": {"X-A": self.mark("hookheader")}, "body": [self.mark("hookbody")]}
            },
            "program": {"command": ["sh", "-c", "echo $0 >&2; exit 1", self.mark("response")]},
            "note": {"log": "warning"},
            "tell": {"event": "app.alert"},
        }
        for name in ("hook", "program"):
            responses[name]["retry_for"] = "0s"
        condition = {
            "class": "Flag",
            "select": f'Name == "needed" && Label != "{self.mark("select")}"',
            "event": f'Words != "{self.mark("expression")}" && Label != ""',
            "summary": self.mark("summary"),
        }
        unreadable = condition | {"select": 'Name == "unreadable"'}
        conditions = {"loud": condition | {"responses": list(responses)}, "quiet": condition, "blind": unreadable}
        return {"conditions": conditions, "responses": responses}

    def _services(self) -> dict[str, Any]:
        def service(name: str, check: str) -> dict[str, Any]:
            running = f'Running == true && Label != "{self.mark("running")}"'
            required = {"when": f'Label != "{self.mark("when")}"', "check": [check, self.mark("check")]}
            return {
                "resources": [{"class": "Flag", "key": name, "running": running}],
                "requires": [{"class": "Flag", "key": "needed", **required}],
                "nodes": ["n2", "n3"],
                "restarts": 0,
                "monitor": "1m",
                "fence": "none",
            }

        web = service("web", "true") | {"fence": ["true", self.mark("fence")]}
        devices = Devices(self._private)
        (self._private / f"broken.{self.mark('device')}").touch()
        return {
            "failover": {"web": web, "stuck": service("stuck", "true"), "blocked": service("blocked", "false")},
            "fencing": {"pdu": devices.entry(self.mark("device"), {"n1": self.mark("plug")})},
        }

    def _backups(self) -> dict[str, Any]:
        return {"daily": {"directory": str(self._private / self.mark("backup"))}}

    def _store_keys(self) -> None:
        def put(prefix: str, **more: Any) -> list[Any]:
            pairs = {"cart": self.mark("value"), self.mark("key"): 1}
            return [("registry", "put", {"key": prefix + key, "value": value, **more}) for key, value in pairs.items()]

        def as_owner(*calls: Any) -> list[Any]:
            return [each["result"] for each in call_as(pwd.getpwnam(OWNER).pw_uid, self.cluster[2].state, *calls)]

        lease, *_ = as_owner(("registry", "lease_grant", {"ttl": 3600}), *put("/app/shopping/"))
        self.leases.append(lease["lease"])
        as_owner(
            ("registry", "put", {"key": f"/app/shopping/{self.mark('leased')}", "value": 1, "lease": lease["lease"]})
        )
        for service, method, arguments in put("/app/office/"):
            self.bus.call(service, method, arguments)
        self.bus.call("registry", "put", key="/app/office/old", value=self.mark("deleted"))
        self.bus.call("registry", "delete", key="/app/office/old")
        self.bus.call("registry", "put", key="/app/shop/cart", value=marker(OWN))
        for name in ("shopping.till", f"shopping.{self.mark('lockname')}"):
            self._stack.enter_context(self.bus.lock(name, 600, value=self.mark("lockvalue")))
        self.leases += [each["lease"] for each in self.bus.call("registry", "leases")]

    def _run_jobs(self) -> None:
        def work(body: str) -> str:
            if body == "fail":
                try:
                    raise KeyError(self.mark("traceback"))
                except KeyError as cause:
                    raise ValueError(self.mark("joberror")) from cause
            if body == "cancel":
                covey.progress(self.mark("progress"))
                covey.cancelled(wait=60)
            return self.mark("result")

        queue = self.bus.queue(QUEUE)
        with queue.work(work):
            queue.put("", id="done").result(60)
            with suppress(CoveyError):
                queue.put("fail", id="failed", attempts=1).result(60)
            queue.put("", id="cancelled", delay=600).cancel()
            if queue.count()["cancelled"]:  # Beside a node of 0.10.0, the job is removed instead.
                job = queue.put("cancel", id="cancelled")
                block_until(lambda: job.info().progress, "the job's progress")
                job.cancel()
        with covey.headers({"note": self.mark("jobheader")}):
            for id in ("ready", self.mark("jobid")):
                queue.put(self.mark("body"), id=id)
        self.bus.queue(marker(PUBLIC)).put(self.mark("body"))
        self.bus.queue(OWN_QUEUE).put(marker(OWN), id="ready")
        self.bus.queue(EVENTS_QUEUE).subscribe(DURABLE_TOPIC)
        if queue.count()["cancelled"]:  # Beside a node of 0.10.0, a key is refused.
            for id in (self.mark("jobahead"), "held"):
                queue.put(id=id, key=self.mark("jobkey"))
            self.bus.publish(DURABLE_TOPIC, None, durable=True, key=self.mark("eventkey"))
            with covey.headers({METHOD_HEADER: self.mark("jobmethod"), CALLER_HEADER: self.mark("jobcaller")}):
                self.bus.call("registry", "add_job", queue=QUEUE, id="with-origin")

    def _use_group(self) -> None:
        def call(method: str, **arguments: Any) -> Any:
            return self.bus.call("groups", method, group=GROUP, **arguments)

        call("join", state=self.mark("state"))
        call("set_state", value=self.mark("state"))
        call("broadcast", body=self.mark("message"))
        with ExitStack() as stack:
            proposing = stack.enter_context(ThreadPoolExecutor(1)).submit(call, "propose", body=self.mark("proposal"))
            vote = call("await_vote", wait=8)["vote"]
            call("vote", protocol=vote["protocol"], phase=vote["phase"], vote="approve", why=self.mark("vote"))
            proposing.result()

    def _run_actions(self) -> None:
        flag = {"cls": "Flag", "key": "needed", "of_node": 2}
        self.bus.call("resources", "run", flag, action="Echo", arguments={"Text": self.mark("actionargument")})
        with suppress(CoveyError):
            self.bus.call("resources", "run", flag, action="Fail")
        self.runs = [each["run"] for each in self.bus.call("resources", "actions", cls="Flag", of_node=2)["items"]]

    def _declare(self) -> None:
        def file(path: Path, **values: Any) -> dict[str, Any]:
            return {"class": "File", "values": {"Path": str(path), **values}, "nodes": ["n2"]}

        def note(name: str, text: str) -> dict[str, Any]:
            return {"class": "Note", "values": {"Name": name, "Text": text}}

        key = f"-----BEGIN PRIVATE KEY-----\n{self.mark('privatekey')}\n-----END PRIVATE KEY-----\n"
        trigger = {"class": "Flag", "key": "needed", "action": "Echo", "arguments": {"Text": self.mark("trigger")}}
        template = {"Template": f"{self.mark('template')} {{{{ a }}}}", "Variables": {"a": self.mark("variable")}}
        kept = {
            "content": file(
                self._private / "content", Content=self.mark("content"), Validate=["true", self.mark("validate")]
            ),
            "template": file(self._private / "template", **template),
            "note": note("kept", self.mark("declared"))
            | {"per_node": {"n3": {"Text": self.mark("pernode")}}, "on_change": [trigger]},
            "drifting": note("drifting", self.mark("declared")) | {"drift": "report"},
        }
        (self._private / "content").write_text(self.mark("original"))
        self._apply(
            resources=kept | {"key": file(self.key_file, Content=key), "old": note("old", self.mark("history"))}
        )
        self._wait_for_rollout()
        (self._private / "notes" / "n2.drifting").write_text(self.mark("drift"))
        self.bus.call("resources", "refresh", node=2)
        invalid = ["sh", "-c", "echo $0 >&2; exit 1", self.mark("rejection"), "{path}"]
        failing = {
            "broken": note("broken", self.mark("failedvalue")) | {"nodes": ["n1"]},
            "invalid": file(self._private / "invalid", Content=self.mark("content"), Validate=invalid),
        }
        self._apply(resources=kept | failing)
        self._wait_for("dcm.cluster_drift", "changeerror", "rejection", "drift")
        check = ["sh", "-c", "echo $0 >&2; exit 1", self.mark("rolloutcheck")]
        checked = note("checked", self.mark("failedvalue")) | {"nodes": ["n3"], "rollout": {"check": check}}
        self._apply(resources=kept | failing | {"checked": checked})

    def _wait_for_rollout(self) -> None:
        answer = self.cluster[1].covey("cluster", "wait-for", "converged")
        assert answer.code == 0, answer

    def _wait_for_failures(self) -> None:
        self._wait_for("resources.rollout_status", "rolloutcheck")
        self._wait_for("failover.history", "starterror")
        self._wait_for("dcm.doctor", "readerror", "response")
        (self._private / "lost.n1").touch()
        with suppress(CoveyError):
            self.bus.call("resources", "refresh")
        self._wait_for("dcm.plugins", "discoveryerror")

    def _wait_for(self, method: str, *places: str) -> None:
        """Wait until a method reports the failures with these markers."""
        service, verb = method.split(".")
        self.cluster[1].wait(str(places), lambda result: find_markers(result) >= set(places), ask=(service, verb))


@contextmanager
def running_site(pythons: Mapping[int, str] | None = None) -> Iterator[Site]:
    """`pythons` has the interpreter of each node that runs another release."""
    cluster = Cluster(3, isolation="inline", hardware=True)
    for number, python in (pythons or {}).items():
        cluster[number].python = python
    with closing(cluster), ExitStack() as stack:
        cluster.folder.chmod(0o711)
        unused = {name: {"enabled": False} for name in SHIPPED if name not in ("host", "file", "exec")}
        for node in cluster:
            node.file.write_text(f"{node.file.read_text()}controllers: {json.dumps(unused)}\n")
        cluster.up()
        site = Site(cluster, stack)
        site.fill()
        yield site
