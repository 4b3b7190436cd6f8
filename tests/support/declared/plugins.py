"""Three hosts and an actor, to which the cluster ships good and broken versions of a plugin. Time is in whole seconds.

The plugin has the class `Mount` on each host, and the cluster-scoped `Bucket`. A version may rename their attribute.
A call ends in the second after it was sent, so that a crash or a new assignment can come in between.
"""

import math
from typing import NamedTuple

from covey.bus.messages import Role
from covey.components.management.declared.model.actors import actor_name, actor_number, assign_to_actors
from covey.components.management.declared.model.declaration import Declaration, RolloutPolicy
from covey.components.management.declared.model.removals import Removal, Removals
from covey.components.management.declared.node.class_decisions.change_requests import PlannedChange
from covey.components.management.declared.node.class_decisions.comparison import assess
from covey.components.management.declared.node.class_decisions.undo import note_undo, note_undo_error, undo_request
from covey.components.management.declared.node.execution.journal import decode_records, encode_records
from covey.components.management.declared.node.node_decisions.convergence import Convergence
from covey.components.management.declared.node.state.declared_class import DeclaredClass
from covey.components.management.declared.node.state.entries import Observation
from covey.components.management.declared.node.state.states import SetBack
from covey.components.management.declared.rollouts import readings, succession, turns
from covey.components.management.declared.rollouts.state import Node, Progress, Rollout
from covey.components.management.declared.rollouts.status import describe_rollout
from covey.controllers.schema.classes import Attribute, ClassDescription, resource_id
from covey.controllers.schema.content import content_reference
from covey.errors import Failed

from support.declared.world import Broken

PLUGIN_OPERATIONS = {"ship": 8, "edit": 2, "roll_back": 3, "retry": 1, "drop": 1, "power": 2, "crash": 3, "wipe": 1}
SETTLE_SECONDS = 300
ACTOR = actor_name("s3")

GOOD = "good"
DEAD = "dead"
"""It does not start."""
FAULTY = "faulty"
"""It starts, and fails the check of `Mount`."""
BLIND = "blind"
"""It starts, and cannot discover `Bucket`."""
KINDS = [GOOD, DEAD, FAULTY, BLIND]


def describe(name, controller, attribute, kind="string", **more):
    key = Attribute(name="Name", type="string", kind="persistent")
    value = Attribute(name=attribute, type=kind, kind="persistent", writable=True, optional=True)
    return ClassDescription(name=name, version=1, controller=controller, key=("Name",), attributes=(key, value), **more)


PLUGIN = describe("Plugin", "plugin", "Package", "content")
DESCRIPTIONS = {(cls, each): describe(cls, "s3", each) for cls in ("Mount", "Bucket") for each in ("Size", "Quota")}
KEYS = {"Plugin": "s3", "Mount": "mount", "Bucket": "bucket"}


class Code(NamedTuple):
    kind: str
    attribute: str
    serial: int

    @property
    def reference(self):
        return content_reference(repr(self).encode())


class Enforcer:
    """The real planners of a host or of the actor. `values` has the one resource of each class, if it exists."""

    def __init__(self, world, number, name):
        self.world, self.number, self.name = world, number, name
        self.values = {}
        self.disk = encode_records({})
        self.report = None
        self.host = self

    @property
    def node(self):
        given_up = self.convergence.given_up() if self.is_online else {}
        return Node(self.name, self.name, self.is_online, given_up, number=self.number)

    def boot(self):
        self.records = decode_records(self.disk)
        self.listed_at, self.plan_at, self.calls, self.jobs = {}, {}, {}, []
        self.assignment = None
        own = None if self.host is self else self.host.convergence.workload
        self.convergence = Convergence(
            self.records, lambda: DeclaredClass(1, self.name, lambda n: n), self.observe, own
        )

    def observe(self, cls):
        code = self.host.code
        if cls != "Plugin" and code is None:
            return Observation(None, "no controller has the class", is_absent=True)
        if cls != "Plugin" and code.kind == DEAD:
            return Observation(None, "its controller has failed")
        description = PLUGIN if cls == "Plugin" else DESCRIPTIONS[cls, code.attribute]
        if cls == "Bucket" and code.kind == BLIND:
            return Observation(description, "its discovery has failed")
        found = {}
        if cls in self.values:
            found[resource_id(1, {"Name": KEYS[cls]})] = {description.attributes[1].name: self.values[cls]}
        return Observation(description, "", self.listed_at.get(cls, -math.inf), found.get)

    def assign(self, assignment):
        if assignment != self.assignment:
            self.assignment, self.plan_at = assignment, {}
            self.convergence.assign(self.world.tick(), self.name, assignment, self.world.now, {})

    def run(self):
        """Do one second of work, and return whether more is to come."""
        for job in self.jobs:
            is_faulty = self.code is None or self.code.kind == FAULTY
            self.convergence.jobs.finish(self.world.now, job, "it is not mounted" if is_faulty else "")
        self.jobs = []
        for cls in list(self.calls):
            self.calls.pop(cls)()
            self.plan_at.pop(cls, None)
        classes = self.convergence.workload.classes
        for _ in range(3):
            for cls in sorted(classes.keys() - self.calls.keys(), reverse=self.world.is_reversed):
                if classes[cls].needs_plan or self.plan_at.get(cls, -math.inf) <= self.world.now:
                    self._reconcile(cls, classes[cls])
            step = self.convergence.step(self.world.now)
            self.jobs += step.jobs
            self.report = step.report or self.report
        self.disk = encode_records(self.records)
        is_planned = any(self.plan_at.get(cls, 0) < math.inf or each.needs_plan for cls, each in classes.items())
        return bool(self.calls or self.jobs or is_planned or step.next_at < math.inf)

    def _reconcile(self, cls, declared):
        observation = self.observe(cls)
        declared.describe(observation.description)
        work = self.convergence.plan(self.world.tick(), cls, observation)
        self.plan_at[cls] = work.next_at or math.inf
        if work.discover_since is not None and not observation.problem:
            self.listed_at[cls] = self.world.tick()
            self.plan_at[cls] = -math.inf
        if work.undos:
            self._undo(cls, declared, work.undos[0])
        elif work.due:
            self._change(declared, work.due[0], observation)

    def _undo(self, cls, declared, identity):
        record = declared.records[identity]
        request = undo_request(cls, identity, record)
        before = self.observe(cls).attributes(identity)
        self.world.note_undo(self, cls)

        def finish():
            if error := self._call(request):
                note_undo_error(self.world.tick(), declared, record, error)
            else:
                note_undo(self.world.tick(), declared, record, before, None)

        self.calls[cls] = finish

    def _change(self, declared, name, observation):
        change = PlannedChange(declared, name, assess(declared, declared.entries[name], observation))
        change.begin(self.world.now, observation)
        request = change.request({})
        self.world.note_change(self, name)

        def finish():
            error = request and self._call(request)
            if request and request.what == "undefine" and not error:
                change.note_removal_result({}, None)
            change.finish(self.world.tick(), observation, error)

        self.calls[change.entry.declaration.cls] = finish

    def _call(self, request):
        """Carry a request out, and return its error or None."""
        observation = self.observe(request.cls)
        if observation.problem:
            return Failed(observation.problem)
        attribute = observation.description.attributes[1].name
        if request.what == "undefine":
            self.values.pop(request.cls, None)
        elif attribute in request.values:
            self.values[request.cls] = request.values[attribute]
        else:
            raise Broken("stale", f"{self.name} has sent {request.values} to code that lacks such an attribute")
        return self._restart_plugin() if request.cls == "Plugin" else None


class Host(Enforcer):
    is_online = True

    @property
    def code(self):
        return self.world.codes.get(self.values.get("Plugin"))

    def _restart_plugin(self):
        self.plan_at = {}
        self.world.note_restart(self)
        return Failed("it has not started") if self.code and self.code.kind == DEAD else None


class Actor(Enforcer):
    """Its journal is in the registry, and `host` plays it, or is None."""

    @property
    def is_online(self):
        return self.host is not None

    @property
    def node(self):
        """As in the product, it counts as online while the rollout brings its class."""
        return super().node._replace(is_online=self.is_online or self.world.is_arriving)


class PluginWorld:
    """An odd `variant` begins with a good version. Others choose the order of a host's classes, and the actor."""

    def __init__(self, variant):
        self.now, self.serial, self.variant = 0.0, 0, variant
        self.is_reversed = variant // 2 % 2 == 1
        self.codes, self.first_seen, self.declarations = {}, {}, {}
        self.history = [{}]
        self.is_arriving = False
        self.is_disturbed = False
        """Whether a host has failed, or an apply has interrupted another."""
        self.reached = {}
        self.hosts = [Host(self, number, f"n{number}") for number in (1, 2, 3)]
        self.actor = Actor(self, actor_number("s3"), ACTOR)
        self.actor.host = None
        self.removals = Removals([], {str(each.number): each.name for each in (self.actor, *self.hosts)})
        self.rollout = Rollout({}, {}, Progress())
        for host in self.hosts:
            host.boot()
        if variant % 2:
            self.ship(0)
            self.run(SETTLE_SECONDS)

    def tick(self):
        self.now += 1e-4
        return self.now

    @property
    def enforcers(self):
        return [each for each in (*self.hosts, self.actor) if each.is_online]

    @property
    def status(self):
        return describe_rollout(self.rollout, self._nodes())

    @property
    def code(self):
        """The declared version, or None."""
        return self.codes[self.declarations["s3"].values["Package"]] if self.declarations else None

    def _nodes(self):
        return [each.node for each in (self.actor, *self.hosts)]

    # --- time ---

    def run(self, seconds):
        """Stop early once nothing is left to happen. Return whether that is so."""
        quiet = 0
        for _ in range(seconds):
            self.now = math.floor(self.now) + 1.0
            self._distribute()
            is_active = False
            for each in self.enforcers:
                is_active |= each.is_online and each.run()
            is_active |= self._drop_removals()
            is_active |= self._advance()
            quiet = 0 if is_active or self.rollout.progress.state == "running" else quiet + 1
            if quiet == 3:
                return True
        return False

    def _distribute(self):
        candidates = [host for host in self.hosts if host.is_online and host.code and host.code.kind != DEAD]
        if candidates and self.actor.host is None:
            self.actor.host = candidates[self.variant % len(candidates)]
            self.actor.boot()
        for each in self.enforcers:
            each.assign(self.rollout.assignment(each.node))

    def _advance(self):
        rollout, nodes = self.rollout, self._nodes()
        self.first_seen = {each.id: self.first_seen.get(each.id, self.now) for each in rollout.progress.turns.values()}
        ages = {turn: self.now - seen for turn, seen in self.first_seen.items()}
        reports = [each.report for each in self.enforcers if each.report]
        progress = turns.advance(rollout, nodes, reports, ages)
        if progress != rollout.progress:
            self.rollout = Rollout(rollout.wanted, rollout.changes, progress)
        elif readings.can_dequeue(rollout, nodes):
            self._start_rollout(listed=())
        return self.rollout is not rollout

    def _wanted(self):
        return assign_to_actors(self.declarations, {"Bucket": "s3"}) | self.removals.tombstones()

    def _start_rollout(self, listed):
        self.serial += 1
        start = Progress(f"r{self.serial}")
        self.rollout = succession.successor(self.rollout, self._wanted(), self._nodes(), start, listed=listed)

    def _drop_removals(self):
        finished = {(name, each.number) for each in self.enforcers for name in each.convergence.finished_removals()}
        if finished:
            self.removals = self.removals.without(lambda item, number: (item.tombstone_name, number) in finished)
            self.rollout = Rollout(self._wanted(), self.rollout.changes, self.rollout.progress)
        return bool(finished)

    # --- operations ---

    def apply(self, declarations):
        """What is no longer declared is removed, as with `--undefine`, where a plan would find it."""
        self.is_disturbed |= self.rollout.progress.state == "running"
        self.serial += 1
        items = [] if declarations else list(self.removals.items)
        for name in self.declarations.keys() - declarations.keys():
            each = self.declarations[name]
            holders = [one for one in (self.actor, *self.hosts) if each.cls in one.values]
            nodes = [one.number for one in holders if one.host and one.host.code and one.host.code.kind != BLIND]
            details = {"values": {"Name": name}, "token": self.serial, "role": Role.ADMIN}
            if nodes:
                items.append(
                    Removal(name=name, cls=each.cls, key=name, nodes=nodes, is_package=name == "s3", **details)
                )
        self.removals = Removals(items, self.removals.definitions)
        if declarations != self.declarations:
            self.history.append(declarations)
        self.declarations = declarations
        self.is_arriving = bool(declarations)
        self._start_rollout(listed=None)

    def _resources(self, code):
        self.serial += 1
        value = {code.attribute: f"value {self.serial}"}
        check = RolloutPolicy(check=("mounted",), timeout="20s")
        return {
            "mount": Declaration(cls="Mount", values={"Name": "mount"} | value, rollout=check),
            "bucket": Declaration(cls="Bucket", values={"Name": "bucket"} | value),
        }

    def ship(self, choice):
        """Ship a version of some kind: alone, with other values for its resources, or with a renamed attribute."""
        previous, kind, mode = self.code, KINDS[choice % 4], choice // 4 % 3
        attribute = previous.attribute if previous else "Size"
        if mode == 2:
            attribute = "Quota" if attribute == "Size" else "Size"
        code = Code(kind, attribute, len(self.codes))
        self.codes[code.reference] = code
        plugin = Declaration(cls="Plugin", values={"Name": "s3", "Package": code.reference}, is_package=True)
        is_alone = previous and mode == 0 and kind != FAULTY  # Only a check shows that a version is faulty.
        self.apply(self.declarations | {"s3": plugin} | ({} if is_alone else self._resources(code)))

    def edit(self, _):
        if self.code:
            self.apply(self.declarations | self._resources(self.code))

    def roll_back(self, _):
        self.apply(self.history[max(len(self.history) - 2, 0)])

    def retry(self, _):
        self.apply(self.declarations)

    def drop(self, _):
        self.apply({})

    def crash(self, choice):
        host = self.hosts[choice % 3]
        host.boot()
        self.note_restart(host)

    def power(self, choice):
        """Stop a host, or start the one that is down."""
        self.is_disturbed = True
        host = next((each for each in self.hosts if not each.is_online), self.hosts[choice % 3])
        host.is_online = not host.is_online
        self.crash(host.number - 1)

    def wipe(self, choice):
        """A host loses all that it has, and so is like a new one."""
        self.is_disturbed = True
        host = self.hosts[choice % 3]
        host.values, host.disk = {}, encode_records({})
        self.crash(choice)

    # --- promises ---

    def note_restart(self, host):
        if self.actor.host is host:
            self.actor.host = None
        if host.code and host.code.kind in (DEAD, FAULTY):
            self.reached.setdefault(host.code, set()).add(host.name)
            if len(self.reached[host.code]) > 1 and not self.is_disturbed:
                raise Broken("protect", f"{host.code} has reached {self.reached[host.code]}")

    def note_change(self, enforcer, name):
        turn = enforcer.assignment.turn
        is_in_turn = turn is not None and name in turn.names
        if is_in_turn and name in ("mount", "bucket") and enforcer.host.code != self.code:
            raise Broken("order", f"{enforcer.name} has changed {name} with {enforcer.host.code}, not {self.code}")

    def note_undo(self, enforcer, cls):
        if cls != "Mount":
            return
        for record in enforcer.records.get("Plugin", {}).values():
            previous = record.undo.values.get("Package") if isinstance(record.undo, SetBack) else None
            has_failed = record.has_failed or any(each.failed_turn for each in enforcer.records[cls].values())
            if previous and has_failed and previous != enforcer.values["Plugin"]:
                raise Broken("undo", f"{enforcer.code} has run an undo on {enforcer.name}")

    def check_settled(self):
        """What must hold once nothing happens any more."""
        status = self.status
        for host in (host for host in self.hosts if host.is_online):
            if host.code and host.code.kind == DEAD:
                raise Broken("undo", f"{host.name} is left with {host.code}")
        if self.code and not self.is_disturbed:
            expected = "complete" if self.code.kind == GOOD else "halted"
            if status.state != expected:
                raise Broken("outcome", f"with {self.code}, {status.message}")

    def _check_complete(self):
        if not self.run(SETTLE_SECONDS) or self.status.state != "complete":
            raise Broken("fix", self.status.message)
        declared = {each.cls: list(each.values.values())[1] for each in self.declarations.values()}
        for each in (self.actor, *self.hosts):
            wanted = {cls: value for cls, value in declared.items() if (cls == "Bucket") == (each is self.actor)}
            if each.values != wanted:
                raise Broken("fix", f"{each.name} has {each.values} instead of {wanted}")

    def finish(self):
        """A good version reaches all hosts. Then all is removed, for which the resources need their plugin."""
        if not all(host.is_online for host in self.hosts):
            self.power(0)
        if self.run(SETTLE_SECONDS):
            self.check_settled()
        self.ship(4)
        self._check_complete()
        self.drop(0)
        self._check_complete()
        if self.removals.items:
            raise Broken("removal", f"{self.removals.items} stay pending")
