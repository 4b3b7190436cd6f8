"""A modelled host with a web server, and the real planners on it. Time advances in whole seconds.

A site's text decides how it works: see `Text`. The server reads its sites when it starts or reloads.
"""

import math

from covey.components.management.declared.model.assignment import Assignment
from covey.components.management.declared.node.class_decisions.change_requests import PlannedChange
from covey.components.management.declared.node.class_decisions.comparison import assess
from covey.components.management.declared.node.class_decisions.undo import note_undo, undo_request
from covey.components.management.declared.node.execution.journal import decode_records, encode_records
from covey.components.management.declared.node.node_decisions.convergence import Convergence
from covey.components.management.declared.node.state.declared_class import DeclaredClass
from covey.components.management.declared.node.state.entries import Observation
from covey.components.management.declared.rollouts.state import Node
from covey.controllers.schema.classes import Attribute, ClassDescription, resource_id
from msgspec.structs import replace


class Text:
    """The first word of a site's text."""

    GOOD = "good"
    BAD = "bad"
    """The server runs, and the check fails."""
    FATAL = "fatal"
    """The server exits."""
    IGNORED = "ignored"
    """`set` returns, and the file stays as it was."""


def describe_class(name, controller, *more, **abilities):
    key = Attribute(name="Path", type="string", kind="persistent")
    fields = [Attribute(name=each, type=kind, kind="persistent", writable=True, optional=True) for each, kind in more]
    fields = [replace(field, sensitive=field.name == "Password") for field in fields]
    return ClassDescription(
        name=name, version=1, controller=controller, key=("Path",), attributes=(key, *fields), **abilities
    )


CLASSES = {
    "File": describe_class(
        "File", "file", ("Type", "string"), ("Content", "string"), ("Template", "content"), is_restorable=True
    ),
    "Database": describe_class("Database", "database", ("Content", "string")),
    "Page": describe_class("Page", "plugin", ("Content", "string"), ("Mode", "string"), is_restorable=True),
    "Login": describe_class("Login", "plugin", ("Password", "string")),
}
"""`File` keeps its originals by itself. `Page` is a plugin's class, which keeps only what it is told to save."""

SECRET_FILE = "/secret"


def kind(text):
    return text.split()[0]


class Host:
    """`live` has the sites of the running server, or is None. `resources` is by class and path."""

    classes = CLASSES

    def __init__(self, world, number, resources):
        self.world, self.number, self.name = world, number, f"n{number}"
        self.resources = resources
        self.removed = {}
        self.originals = {"config": resources["File"]["config"]}
        self.modes = {"index": "644"}
        self.copies = {}
        self.secret = self.resources["Login"]["login"]
        self.awaiting = frozenset()
        self.labels = {"role": "web"}
        self.live = None
        self.is_online = True
        self.disk = encode_records({})
        self.report = None
        self.given_up = {}
        self.boot()

    @property
    def node(self):
        return Node(
            f"id{self.number}", self.name, self.is_online, self.given_up, awaiting=self.awaiting, labels=self.labels
        )

    @property
    def sites(self):
        return {path: text for path, text in self.resources["File"].items() if path.startswith("site")}

    def boot(self):
        self.records = decode_records(self.disk)
        self.seen, self.listed_at, self.paths, self.plan_at = {}, {}, {}, {}
        for cls in self.classes:
            self.discover(cls)
        self.convergence = Convergence(self.records, lambda: DeclaredClass(1, self.name, lambda n: n * 2), self.observe)
        self.assignment, self.wake_at, self.jobs = None, -math.inf, []

    def load(self):
        """Start or reload the server. Return whether it runs."""
        self.live = None if Text.FATAL in map(kind, self.sites.values()) else self.sites
        if self.live and set(map(kind, self.live.values())) == {Text.GOOD}:
            self.world.has_worked.update(self.live.values())
        return self.live is not None

    def discover(self, cls):
        self.listed_at[cls], self.seen[cls] = self.world.now, {}
        for path in self.resources[cls]:
            self._show(cls, path, self.resources[cls][path])

    def _show(self, cls, path, text):
        identity = self.world.ids.get(path) or self.world.ids.setdefault(path, resource_id(1, {"Path": path}))
        self.paths[identity] = path
        attributes = {"Path": path, "Type": "file", "Content": text, "Mode": self.modes.get(path)}
        self.seen[cls][identity] = None if text is None else attributes

    def observe(self, cls):
        if cls not in self.classes:
            return Observation(None, managed=self.world.failover.managed)
        secrets = {SECRET_FILE: self.secret}
        return Observation(self.classes[cls], "", self.listed_at[cls], self.seen[cls].get, secrets, stamps=secrets)

    def assign(self, assignment: Assignment):
        if assignment != self.assignment:
            since = -math.inf if self.assignment is None else self.world.now
            self.assignment, self.wake_at, self.plan_at = assignment, -math.inf, {}
            self.convergence.assign(self.world.now, self.name, assignment, since, {})

    def run(self):
        """Do one second of work. An action or a check ends in the next one."""
        for job in self.jobs:
            self.convergence.jobs.finish(self.world.now, job, self._perform(job))
        self.jobs, self.wake_at = [], math.inf
        for _ in range(3):
            is_busy = any([self._reconcile(cls, planner) for cls, planner in self.convergence.workload.classes.items()])  # noqa: C419
            self.convergence.follow_sources(self.world.now)
            step = self.convergence.step(self.world.now)
            self.jobs += step.jobs
            if step.report:
                self.report = step.report
            if not (is_busy := is_busy or any(each.needs_plan for each in self.convergence.workload.classes.values())):
                break
        self.wake_at = -math.inf if is_busy or self.jobs else min(self.wake_at, step.next_at)
        self.disk, self.given_up = encode_records(self.records), self.convergence.given_up()
        self.awaiting = frozenset(self.convergence.awaiting_turn())

    def _reconcile(self, cls, planner):
        """Plan only if the real reconciler would have been woken."""
        if not planner.needs_plan and self.plan_at.get(cls, -math.inf) > self.world.now:
            self.wake_at = min(self.wake_at, self.plan_at[cls])
            return False
        self.world.now += 1e-4
        planner.describe(self.classes[cls])
        now, observation = self.world.now, self.observe(cls)
        work = self.convergence.plan(now, cls, observation)
        self.wake_at = min(self.wake_at, work.next_at or math.inf)
        for identity in work.undos:
            before = observation.attributes(identity)
            self._change(undo_request(cls, identity, planner.records[identity]))
            note_undo(now, planner, planner.records[identity], before, observation.attributes(identity))
        for name in [] if work.undos else work.due:
            change = PlannedChange(planner, name, assess(planner, planner.entries[name], observation))
            for point in change.save_points():
                path = change.key["Path"]
                self.copies[path, point] = self.resources[cls].get(path), self.modes.get(path)
                change.note_saved(point)
            self.world.note_change(self, name)
            change.begin(now, observation)
            if request := change.request(observation.secrets):
                before = observation.attributes(change.entry.id)
                self._change(request)
                if change.entry.declaration.tombstone:
                    change.note_removal_result(before, observation.attributes(change.entry.id))
            change.finish(now, observation, None)
        if work.discover_since is not None:
            self.world.now += 1e-4
            self.discover(cls)
        is_busy = bool(work.due or work.undos or work.discover_since is not None)
        self.plan_at[cls] = -math.inf if is_busy else work.next_at or math.inf
        return is_busy

    def _change(self, request):
        resources, path = self.resources[request.cls], request.values.get("Path") or self.paths[request.id]
        text = request.values.get("Content")
        is_original = request.action == "original"
        if request.cls == "Login":
            self.world.note_password(self, request.values["Password"])
            resources[path] = text = request.values["Password"]
        elif request.cls == "Page":
            text = self._change_page(request, path)
        elif is_original and path in self.originals:
            self.removed[path] = resources.get(path)
            resources[path] = text = self.originals[path]
        elif request.what == "undefine" or request.values.get("Type") == "absent" or is_original:
            self.removed[path], text = resources.pop(path, None), None
            self.world.note_removal(self, request.cls)
        elif request.what == "restore":
            if text := self.removed.get(path) or resources.get(path):
                resources[path] = text
        elif kind(text) != Text.IGNORED:
            resources[path] = text
        self._show(request.cls, path, text)

    def _change_page(self, request, path):
        """Return the text that the page has afterwards."""
        pages = self.resources["Page"]
        if request.what == "restore":
            text, mode = self.copies[path, request.action]
        elif request.what == "undefine":
            text = mode = None
        else:
            text = request.values.get("Content", pages.get(path))
            mode = request.values.get("Mode", self.modes.get(path))
        pages.pop(path, None)
        pages |= {path: text} if text else {}
        self.modes[path] = mode
        return text

    def _perform(self, job):
        if job.command == ("true",):
            return ""
        if job.command == ("login",):
            return "" if kind(self.resources["Login"]["login"]) == Text.GOOD else "denied"
        if job.trigger:
            self.world.note_restart(self)
            is_left_alone = self.live is None and self.world.failover.is_used
            return "" if is_left_alone or self.load() else "the server did not stay running"
        return "" if self.live and Text.BAD not in map(kind, self.live.values()) else "500"
