"""A world with a backend that picks its port, a probe on each host that uses it, and balancers that use all ports."""

import math

from covey.components.management.declared.model.declaration import Declaration, RolloutPolicy, Trigger
from covey.components.management.declared.rollouts import readings
from covey.components.management.declared.rollouts.state import Progress
from covey.controllers.schema.classes import Attribute
from msgspec.structs import replace

from support.declared.hosts import Host, describe_class
from support.declared.world import SETTLE_SECONDS, Broken, World

PORT = {"resource": "backend", "attribute": "Port"}
RESTART_BACKEND = Trigger(cls="Backend", key="backend", action="Restart")
RELOAD = {name: Trigger(cls="Client", key=name, action="Reload") for name in ("probe", "balancer")}
REFERENCE_OPERATIONS = {
    "edit_backend": 6,
    "edit_clients": 3,
    "move_port": 4,
    "edit": 2,
    "roll_back": 3,
    "retry": 1,
    "power": 2,
    "crash": 4,
    "hold": 1,
}

_BACKEND = describe_class("Backend", "plugin", ("Content", "string"))
_PICKED_PORT = Attribute(name="Port", type="uint32", kind="persistent")


class ReferringHost(Host):
    """Only a discovery shows the backend's port. The probe fails its check while the backend is bad."""

    classes = Host.classes | {
        "Backend": replace(_BACKEND, attributes=(*_BACKEND.attributes, _PICKED_PORT)),
        "Client": describe_class("Client", "plugin", ("Content", "any")),
    }

    def __init__(self, world, number, resources):
        self.port = None
        self.ports = set()
        """All that the backend has had."""
        self.readings, self.loaded = {}, {}
        super().__init__(world, number, resources | {"Backend": {}, "Client": {}})

    @property
    def node(self):
        return super().node._replace(readings=self.readings)

    def pick_port(self):
        self.world.serial_port += 1
        self.port = self.world.serial_port
        self.ports.add(self.port)

    def discover(self, cls):
        super().discover(cls)
        for attributes in self.seen[cls].values() if cls == "Backend" else ():
            attributes["Port"] = self.port

    def run(self):
        super().run()
        self.readings = self.convergence.sources.list_readings(self.readings, self.convergence.on_trial)

    def _change(self, request):
        if request.cls not in ("Backend", "Client"):
            return super()._change(request)
        path = request.values.get("Path") or self.paths[request.id]
        shown_port = (self.seen[request.cls].get(request.id) or {}).get("Port", 1)
        if request.what == "undefine":
            del self.resources[request.cls][path]
            return self._show(request.cls, path, None)
        self.resources[request.cls][path] = content = request.values["Content"]
        self._show(request.cls, path, content)
        if request.cls == "Client":
            return self.world.note_client(self, path, content)
        if content.startswith("good"):
            self.world.had_good_backend.add(self.name)
        self.pick_port()
        self.seen["Backend"][self.world.ids[path]]["Port"] = shown_port
        return None

    def _perform(self, job):
        cls = job.trigger and job.trigger.cls
        if cls == "Backend":
            self.pick_port()
        elif cls == "Client":
            self.loaded[job.trigger.key] = self.resources["Client"].get(job.trigger.key)
        elif job.command == ("reach",):
            return "refused" if self.resources["Backend"].get("backend", "").startswith("bad") else ""
        else:
            return super()._perform(job)
        return ""


class ReferringWorld(World):
    """The balancers are on n1 and n2. Some variants give them a pace, and some restart the backend after a change."""

    host_type = ReferringHost

    def __init__(self, variant):
        self.serial_port = 7000
        self.variant = variant
        self.had_good_backend = set()
        super().__init__(variant)
        self.apply(self.declarations | self._backend("good") | self._clients(), None)
        self.history = [self.declarations]

    def _backend(self, text):
        self.serial += 1
        values = {"Path": "backend", "Content": f"{text} {self.serial}"}
        return {"backend": Declaration(cls="Backend", values=values, on_change=(RESTART_BACKEND,) * (self.variant % 2))}

    def _clients(self):
        self.serial += 1

        def client(name, reference, **keys):
            values = {"Path": name, "Content": {"port": reference, "serial": self.serial}}
            return Declaration(cls="Client", values=values, sources=("backend",), on_change=(RELOAD[name],), **keys)

        pace = RolloutPolicy(at_once=1) if self.variant % 3 == 0 else None
        return {
            "probe": client("probe", PORT, rollout=RolloutPolicy(check=("reach",), timeout="20s")),
            "balancer": client("balancer", PORT | {"nodes": "all"}, nodes=("n1", "n2"), rollout=pace),
        }

    def _assignment(self, host):
        return readings.with_readings(super()._assignment(host), self.rollout, host.node, self._nodes())

    def _roll_out_secrets(self):
        """This runs each second, so it also passes the readings on."""
        before = [host.assignment for host in self.hosts]
        self._distribute()
        return super()._roll_out_secrets() or before != [host.assignment for host in self.hosts]

    def _continue_held_up_changes(self):
        if not readings.can_dequeue(self.rollout, self._nodes()):
            return super()._continue_held_up_changes()
        self._start_rollout(self.rollout.wanted, Progress(f"q{self.now}"), listed=())
        self._distribute()
        return True

    # --- operations ---

    def edit_backend(self, choice):
        clients = self._clients() if choice % 2 else {}
        backend = self._backend("bad" if choice % 3 == 0 else "good")
        self.apply(self.declarations | backend | clients, ["backend", "probe", "balancer"])

    def edit_clients(self, _):
        self.apply(self.declarations | self._clients(), ["backend", "probe", "balancer"])

    def move_port(self, choice):
        """A backend restarts by itself, and a periodic discovery notices that."""
        host = self.hosts[choice % 3]
        if host.is_online and host.port:
            host.pick_port()
            host.discover("Backend")
            host.plan_at, host.wake_at = {}, -math.inf

    # --- promises ---

    def note_client(self, host, name, content):
        records = host.records["Client"].values()
        if any(record.name == name and record.has_failed for record in records):
            return  # An undo sets earlier values.
        is_restarting = any(record.actions for record in host.records.get("Backend", {}).values())
        if name == "probe" and (content["port"] != host.port or is_restarting):
            raise Broken("stale", f"the probe on {host.name} has got {content['port']} instead of {host.port}")
        if name == "probe":
            return
        if any(port not in self.hosts[int(node[1]) - 1].ports for node, port in content["port"].items()):
            raise Broken("stale", f"the balancer on {host.name} has got {content['port']}")
        if len(content["port"]) < len(self.hosts) and not self.has_lost_host:
            raise Broken("partial", f"the balancer on {host.name} has got only {content['port']}")

    def check_settled(self):
        super().check_settled()
        bad = [host.name for host in self.hosts if host.resources["Backend"].get("backend", "").startswith("bad")]
        # No undo removes a backend that was created bad.
        if len(self.had_good_backend.intersection(bad)) > 1 and not self.has_lost_host:
            raise Broken("protect", f"a backend that its probe rejects is on {bad}")

    def finish(self):
        self.run(SETTLE_SECONDS // 3)
        self.apply(self.declarations | self._backend("good"), None)
        super().finish()
        self.run(SETTLE_SECONDS)
        online = [host for host in self.hosts if host.is_online]
        for host in online:
            clients = host.resources["Client"]
            if clients["probe"]["port"] != host.port or clients != host.loaded:
                raise Broken("follow", f"{host.name} has the port {host.port}, {clients}, and has loaded {host.loaded}")
            ports = {each.name: each.readings["backend.Port"].value for each in self.hosts if each.readings}
            ports = {name: port for name, port in ports.items() if port} | {each.name: each.port for each in online}
            if host.number < 3 and clients["balancer"]["port"] != ports:
                raise Broken("follow", f"the balancer on {host.name} has {clients['balancer']}, not {ports}")
