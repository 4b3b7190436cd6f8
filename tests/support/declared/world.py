"""Three hosts, their rollouts and two teams that apply files, with the promises that must hold meanwhile.

An episode is a list of `(operation, argument, seconds to run afterwards)`.
"""

import copy
import math
import random
from typing import ClassVar

from covey.bus.messages import Role
from covey.components.management.declared.model.declaration import Declaration, RolloutPolicy, Trigger
from covey.components.management.declared.model.removals import Removal, Removals
from covey.components.management.declared.rollouts import blame, succession, turns
from covey.components.management.declared.rollouts.state import Progress, Rollout
from covey.components.management.declared.rollouts.status import describe_rollout
from msgspec.structs import replace

from support.declared.failover import Failover
from support.declared.hosts import SECRET_FILE, Host, Text, kind

RESTART = Trigger(cls="Unit", key="web", action="Restart")
POLICIES = [RolloutPolicy(check=("probe",), timeout="20s"), RolloutPolicy(at_once=1, check=("probe",), timeout="20s")]
SETTLE_SECONDS = 90
PACKAGED = "good as packaged"
TEXTS = [Text.GOOD, Text.BAD, Text.FATAL, Text.IGNORED]
OPERATIONS = {
    "edit": 4,
    "rename": 3,
    "drop_database": 1,
    "other_team": 2,
    "adopt": 1,
    "page": 2,
    "rotate": 2,
    "roll_back": 2,
    "retry": 1,
    "stop_or_start": 2,
    "move": 2,
    "power": 2,
    "crash": 1,
    "hold": 1,
}


class Broken(Exception):
    """A promise does not hold. The first argument names it."""


class World:
    owners: ClassVar = {}
    host_type = Host

    def __init__(self, variant):
        self.now, self.serial, self.ids = 0.0, 0, {}
        self.failover = Failover(is_used=variant % 2 == 0)
        self.policy = [*POLICIES, None][variant // 2 % 3]
        self.has_worked = set()
        self.is_held = False
        self.declarations = self._site("site0", "good 0")
        self.declarations["data"] = Declaration(cls="Database", values={"Path": "data", "Content": "good 0"})
        login = {"Path": "login", "Password": {"file": SECRET_FILE}}
        pace = RolloutPolicy(at_once=1, check=("login",), timeout="20s")
        self.declarations["login"] = Declaration(cls="Login", values=login, rollout=pace)
        self.has_had_bad_secret = self.has_lost_host = False
        self.rotated_at = 0
        self.history = [self.declarations]
        self.removals = Removals([], {str(number): f"id{number}" for number in (1, 2, 3)})
        self.rollout = Rollout(self.declarations, {}, Progress())
        found = {"File": {"site0": "good 0", "config": PACKAGED}, "Database": {"data": "good 0"}}
        found |= {"Page": {"index": PACKAGED}, "Login": {"login": "good 0"}}
        self.hosts = [self.host_type(self, number, copy.deepcopy(found)) for number in (1, 2, 3)]
        for host in [] if self.failover.is_used else self.hosts:
            host.load()
        self.first_seen = {}
        self.was_down, self.noted = False, []
        self.rejected, self.database_needs = set(), None
        self._distribute()
        self.run(5)

    # --- time ---

    def run(self, seconds):
        """Stop early once nothing is left to happen. Return whether that is so."""
        quiet = 0
        for _ in range(seconds):
            self.now = math.floor(self.now) + 1.0
            is_active = has_moved = self.failover.run(self.now, self.candidates())
            self.was_down |= self.failover.is_used and self.failover.services[0].state in ("stopped", "failed")
            for host in self.hosts:
                if host.is_online and not self.is_held and (has_moved or host.wake_at <= self.now):
                    host.plan_at = {} if has_moved else host.plan_at
                    host.run()
                    self._drop_removals(host)
                    is_active = True
            if self.rollout.progress.is_open and not self.is_held and (is_active or not quiet):
                is_active |= self._advance()
            is_active |= self._roll_out_secrets()
            is_waiting = self.failover.is_used and not self.failover.is_stopped and self.failover.phase != "running"
            is_waiting |= self.failover.is_used and not (self.failover.is_stopped or self.failover.owner)
            is_waiting |= any(host.is_online and host.wake_at < math.inf for host in self.hosts)
            if (quiet := 0 if is_active or is_waiting else quiet + 1) == 2:
                return True
        return False

    def candidates(self):
        """Return the hosts that may run the failover service."""
        return self.hosts

    def _advance(self):
        rollout = self.rollout
        self.first_seen = {each.id: self.first_seen.get(each.id, self.now) for each in rollout.progress.turns.values()}
        ages = {turn: self.now - seen for turn, seen in self.first_seen.items()}
        reports = [host.report for host in self.hosts if host.report and host.is_online]
        progress = turns.advance(rollout, self._nodes(), reports, ages, self.failover.services)
        if progress == rollout.progress:
            return self._continue_held_up_changes()
        self.rollout = Rollout(rollout.wanted, rollout.changes, progress)
        self._distribute()
        self._check_completion()
        return True

    def _continue_held_up_changes(self):
        if not blame.needs_continuation(self.rollout, self._nodes()):
            return False
        self._start_rollout(self.rollout.wanted, Progress(f"c{self.now}"), listed=())
        self._distribute()
        return True

    def _start_rollout(self, wanted, start, listed):
        self.rollout = succession.successor(
            self.rollout,
            wanted,
            self._nodes(),
            start,
            services=self.failover.services,
            listed=listed,
            owners=self.owners,
        )

    def _roll_out_secrets(self):
        """Start a rollout as a node with a changed secret does. Return whether one has begun."""
        nodes = self._nodes()
        if self.is_held or not any(succession.needs_secret_rollout(self.rollout, node) for node in nodes):
            return False
        self._start_rollout(self.rollout.wanted, Progress(f"s{self.now}"), listed=())
        self._distribute()
        return True

    def _nodes(self):
        nodes = [host.node for host in self.hosts]
        return [each if each.is_online else each._replace(given_up={}, awaiting=frozenset()) for each in nodes]

    def _assignment(self, host):
        return self.rollout.assignment(host.node)

    def _distribute(self):
        for host in (host for host in self.hosts if host.is_online):
            assignment = self._assignment(host)
            host.assign(assignment._replace(turn=None) if self.is_held else assignment)

    def _drop_removals(self, host):
        if names := host.convergence.finished_removals():
            self.removals = self.removals.without(lambda item, n: n == host.number and item.tombstone_name in names)
            wanted = self.declarations | self.removals.tombstones()
            self.rollout = Rollout(wanted, self.rollout.changes, self.rollout.progress)
            self._distribute()

    @property
    def status(self):
        return describe_rollout(self.rollout, self._nodes())

    @property
    def site(self):
        return next((name, each.values["Content"]) for name, each in self.declarations.items() if "site" in name)

    # --- operations ---

    def _site(self, name, text):
        values = {"Path": name, "Content": text}
        return {name: Declaration(cls="File", values=values, on_change=(RESTART,), rollout=self.policy)}

    def _text(self, choice):
        self.serial += 1
        text = TEXTS[choice % len(TEXTS)]
        return f"{Text.FATAL if text == Text.BAD and not self.policy else text} {self.serial}"

    def apply(self, declarations, listed, is_rollback=False):
        """What the file no longer declares is removed, as with `--undefine`."""
        self.serial += 1
        if "index" in declarations and any(item.name == "index" for item in self.removals.items):
            # As `Review` does for a declaration that cancels the removal of a rollback.
            undeclared = {"Content", "Mode"} - declarations["index"].values.keys()
            declarations = declarations | {"index": replace(declarations["index"], gives_back=tuple(undeclared))}
        kept = self.removals.without(lambda item, _: item.name in declarations).items
        for name in self.declarations.keys() - declarations.keys() - {"note"}:
            each = self.declarations[name]
            details = {"values": {"Path": name}, "token": self.serial, "nodes": [1, 2, 3], "role": Role.ADMIN}
            details["restores"] = is_rollback and each.cls in ("File", "Page")
            details["is_reversible"] = each.cls in ("File", "Page")
            policy = each.rollout and replace(each.rollout, check=())
            kept.append(Removal(name=name, cls=each.cls, key=name, on_change=each.triggers, rollout=policy, **details))
        self.removals = Removals(kept, self.removals.definitions)
        if declarations != self.declarations:
            self.history.append(declarations)
        self.declarations, start = declarations, Progress(f"r{self.serial}")
        self.database_needs = self.database_needs if self.database_needs == self.site[1] else None
        wanted = declarations | self.removals.tombstones()
        self._start_rollout(wanted, start, listed)
        if listed is None or self.site[0] in listed:
            self.rejected = set()
        self._distribute()
        self._check_completion()

    def edit(self, choice):
        self.apply(self.declarations | self._site(self.site[0], self._text(choice)), [self.site[0], "data"])

    def rename(self, choice):
        text = self._text(choice)
        others = {name: each for name, each in self.declarations.items() if "site" not in name}
        self.apply(others | self._site(f"site{self.serial}", text), None)

    def drop_database(self, choice):
        if "data" in self.declarations:
            self.database_needs = self._text(choice)
            others = {name: each for name, each in self.declarations.items() if name != "data"}
            self.apply(others | self._site(self.site[0], self.database_needs), None)

    def adopt(self, _):
        """Replace a package's file. Only a rollback ends this declaration."""
        values = {"Path": "config", "Content": self._text(0)}
        config = Declaration(cls="File", values=values, on_change=(RESTART,), rollout=self.policy)
        self.apply(self.declarations | {"config": config}, ["config"])

    def page(self, choice):
        """Adopt a plugin's resource, perhaps with a further attribute, or create one. Only a rollback drops either."""
        name = "extra" if choice % 3 == 0 else "index"
        policy = self.policy and replace(self.policy, check=("true",))
        before = self.declarations.get(name, Declaration(cls="Page", values={"Path": name}, rollout=policy))
        values = before.values | {"Content": self._text(0)} | ({"Mode": "600"} if choice % 3 == 1 else {})
        gives_back = tuple(each for each in before.gives_back if each not in values)
        self.apply(self.declarations | {name: replace(before, values=values, gives_back=gives_back)}, [name])

    def rotate(self, choice):
        """Replace the secret file on all hosts."""
        self.serial += 1
        is_bad = choice % 3 == 0
        self.has_had_bad_secret |= is_bad
        self.rotated_at = self.serial
        for host in self.hosts:
            host.secret = f"{Text.BAD if is_bad else Text.GOOD} {self.serial}"
            host.plan_at, host.wake_at = {}, -math.inf

    def other_team(self, _):
        is_halted = self.rollout.progress.state == "halted" and self.site[0] in self.status.unfinished
        self.run(3 * is_halted)
        note = Declaration(cls="File", values={"Path": "note", "Content": self._text(0)})
        self.apply(self.declarations | {"note": note}, ["note"])
        self.noted = []
        if (
            self.failover.is_used
            and self.failover.is_stopped
            and self.run(SETTLE_SECONDS)
            and self.status.state == "waiting"
        ):
            self.noted = [host for host in self.hosts if host.resources["File"].get("note") == note.values["Content"]]
        if is_halted and kind(self.site[1]) != Text.GOOD and not self.was_down and not self.is_held:
            # Without `rollout:`, a host that still has the site keeps retrying its restart by itself.
            self.rejected = {(host, self.site[1]) for host in self.hosts if self.site[1] not in host.sites.values()}
            # The other team's change may share a turn with a bad secret.
            if self.run(SETTLE_SECONDS) and not self.has_had_bad_secret:
                self._check_other_team(note.values["Content"])

    def roll_back(self, choice):
        self.noted = []
        version = self.history[max(len(self.history) - 2 - choice % 2, 0)]
        if "index" in version and (present := self.declarations.get("index")):
            dropped = {*present.values, *present.gives_back} - version["index"].values.keys()
            version = version | {"index": replace(version["index"], gives_back=tuple(dropped))}
        self.apply(version, [name for name, each in version.items() if each != self.declarations.get(name)], True)

    def retry(self, _):
        self.apply(self.declarations, None)

    def stop_or_start(self, _):
        self.failover.is_stopped = not self.failover.is_stopped

    def move(self, choice):
        self.failover.target = self.hosts[choice % 3]

    def power(self, choice):
        host = self.hosts[choice % 3]
        if host.is_online and all(each.is_online for each in self.hosts):
            host.is_online, host.live, self.has_lost_host = False, None, True
        elif host := next(each for each in self.hosts if not each.is_online):
            host.is_online = True
            host.boot()
            if not self.failover.is_used:
                host.load()
        self._distribute()
        self.run(1)

    def crash(self, choice):
        self.hosts[choice % 3].boot()
        self._distribute()

    def hold(self, choice):
        self.is_held = True
        self._distribute()
        self.run(choice)
        self.is_held = False
        self._distribute()

    # --- promises ---

    def note_change(self, host, name):
        """Any host may apply any declaration of this world."""

    def note_restart(self, host):
        if any((host, text) in self.rejected for text in host.sites.values()):
            raise Broken("parked", f"another team's apply has made a rejected site live on {host.name}")
        # A removal stays parked while any declaration of its apply does, since that one may be its replacement.
        is_parked = any(
            not self.rollout.parked.keys().isdisjoint(each.companions) for each in self.rollout.changes.values()
        )
        if self.policy and len(host.sites) > 1 and not (self.was_down or is_parked):
            raise Broken("order", f"{host.name} has restarted with a renamed site under both names")

    def note_password(self, host, password):
        others = [each for each in self.hosts if each is not host]
        is_new = password != host.resources["Login"]["login"]
        has_failed_here = kind(host.resources["Login"]["login"]) == Text.BAD
        if is_new and not has_failed_here and not self.rollout.progress.active_turn(host.node.id):
            raise Broken("secret", f"{host.name} has taken a secret outside its turn")
        is_second = is_new and any(each.resources["Login"]["login"] == password for each in others)
        # After a further apply, or the loss of a host, another host may have to go first.
        is_undisturbed = self.rotated_at == self.serial and not self.has_lost_host
        if is_second and kind(password) == Text.BAD and is_undisturbed:
            raise Broken("secret", f"a bad secret has reached a second host, {host.name}")

    def note_removal(self, host, cls):
        is_first_version = cls == "Database" and self.site[1] == self.database_needs
        if is_first_version and self.policy and kind(self.database_needs) != Text.GOOD and host.is_online:
            raise Broken("removal", f"{host.name} has removed a database although its check cannot have passed")

    def _check_completion(self):
        status = self.status
        if status.state != "complete" or self.site[0] not in (*status.declarations, *self._recently_changed()):
            return
        if self.site[1] not in self.has_worked:
            raise Broken("complete", f"{self.site[1]!r} has never worked")
        down = [host.name for host in self.hosts if host.is_online and host.live is None and not self.failover.is_used]
        if set(down) - {row.name for row in status.nodes if row.state == "late"}:
            raise Broken("rollback", f"the server is down on {down}")

    def _recently_changed(self):
        before = self.history[max(len(self.history) - 2, 0)]
        is_new_rollout = self.rollout.progress.id == f"r{self.serial}" and not self.rollout.progress.turns
        return [name for name, each in self.declarations.items() if is_new_rollout and each != before.get(name)]

    def _check_other_team(self, text):
        for host in (host for host in self.hosts if host.is_online):
            if host.resources["File"].get("note") != text:
                raise Broken("parked", f"the other team's change has not reached {host.name}")
        if self.status.state != "halted":
            raise Broken("parked", "the halt is no longer reported")

    def check_settled(self):
        """What must hold once nothing happens any more."""
        online = [host for host in self.hosts if host.is_online]
        rejected = [host.name for host in online if set(map(kind, host.sites.values())) - {Text.GOOD}]
        # Without a policy, a node keeps what it has failed at, and a new file even after its turn.
        allowed = 0 if self.policy else 1 if all("site0" in each for each in self.history) else len(self.history)
        if len(rejected) > allowed and not self.was_down:
            raise Broken("protect", f"a rejected site is on {rejected}")
        if not self.was_down and (lost := [host.name for host in online if not host.sites]):
            raise Broken("removal", f"{lost} have lost their site")
        if any(
            host.resources["File"].get("note") != self.declarations["note"].values["Content"] for host in self.noted
        ):
            raise Broken("parked", "the other team's finished change was taken back")
        if self.status.state == "running":
            raise Broken("progress", self.status.message)

    def finish(self):
        """A fix reaches all online hosts, and the service runs again."""
        if self.run(SETTLE_SECONDS // 3):
            self.check_settled()
        self.failover.is_stopped = False
        if self.has_had_bad_secret:
            self.rotate(1)
        self.apply(self.declarations | self._site(self.site[0], self._text(0)), None)
        self.run(SETTLE_SECONDS)
        wanted, online = dict([self.site]), [host for host in self.hosts if host.is_online]
        serving = [self.failover.owner] if self.failover.is_used else online
        if any(host.sites != wanted for host in online) or not all(host and host.live == wanted for host in serving):
            raise Broken("fix", f"{self.status.message}: {[(host.sites, host.live) for host in online]}")
        if self.status.state != "complete":
            raise Broken("fix", self.status.message)
        config = self.declarations["config"].values["Content"] if "config" in self.declarations else PACKAGED
        if (found := {host.resources["File"].get("config") for host in online}) != {config}:
            raise Broken("give back", f"the package's file is {found}")
        for host in online:
            self._check_plugin_resources(host)

    def _check_plugin_resources(self, host):
        declared = {name: each.values for name, each in self.declarations.items() if each.cls == "Page"}
        pages = {"index": PACKAGED} | {name: values["Content"] for name, values in declared.items()}
        if host.resources["Page"] != pages:
            raise Broken("give back", f"{host.name} has the pages {host.resources['Page']}")
        if host.modes["index"] != declared.get("index", {}).get("Mode", "644"):
            raise Broken("give back", f"the page on {host.name} has the mode {host.modes['index']}")
        if host.resources["Login"]["login"] != host.secret:
            raise Broken("secret", f"{host.name} lacks its secret")


class OwnedWorld(World):
    """The other team's note has an owner, so no failure of the rest may keep it from a host."""

    owners: ClassVar = {"note": "other"}

    def check_settled(self):
        super().check_settled()
        if "note" not in self.declarations or self.has_lost_host:
            return
        text = self.declarations["note"].values["Content"]
        if lacking := [host.name for host in self.hosts if host.resources["File"].get("note") != text]:
            raise Broken("owners", f"{lacking} lack the other owner's change: {self.status.message}")


def generate(seed, operations=OPERATIONS):
    rng = random.Random(seed)
    names = rng.choices(list(operations), list(operations.values()), k=rng.randint(2, 6))
    return [(name, rng.randrange(12), rng.choice([0, 1, 2, 4, 8, 20])) for name in names]


def play(variant, episode, world_type=World):
    """Return the broken promise, or None."""
    try:
        world = world_type(variant)
        for name, choice, seconds in episode:
            getattr(world, name)(choice)
            if world.run(seconds):
                world.check_settled()
        world.finish()
    except Broken as broken:
        return broken
    return None


def shrink(variant, episode, world_type=World):
    """Drop operations for as long as the same promise breaks."""
    promise = play(variant, episode, world_type).args[0]
    for index in range(len(episode)):
        shorter = episode[:index] + episode[index + 1 :]
        if (broken := play(variant, shorter, world_type)) and broken.args[0] == promise:
            return shrink(variant, shorter, world_type)
    return episode
