"""Two owners apply and roll back their files. The promises are judged by what the hosts have, and what a plan showed.

| Promise | Meaning |
|---|---|
| marked | Data or a copy is lost only by a removal that a plan has shown, as irreversible unless it can return |
| slip | No plan removes a resource whose selector has a typo, or that the other owner's file lists |
| adopted | No rollback deletes a page, bucket or zone whose data is the host's own |
| done | A marked deletion happens, and a declared resource has its content |
| reported | The same holds as soon as a rollout is complete, so that `--wait` succeeds |
| fate | Each host does what its row of the plan has said: see `fates.py` |
| as it was | After an apply and its `rollback --undefine`, each file and page is as before |

The last promise gives way where keeping it would break `slip` or `adopted`. `_list_allowed` has both cases.
It is not checked for a host's `uncertain_origins`.
The operator confirms another attempt at each step that halts. `database_world.py` judges those steps.

An episode is a list of `(operation, choice, rounds to run afterwards)`. The choice also selects the class.
"""

import random
from collections import defaultdict
from typing import NamedTuple

from covey.components.interfaces.fates import Cause
from covey.components.management.declared.apply.review import as_written
from covey.components.management.declared.model.actors import actor_name, actor_number
from covey.components.management.declared.model.declaration import SECTION
from covey.components.management.declared.model.selectors import encode_selector
from covey.components.management.declared.store.halts import read_halted, store_verdicts
from covey.components.sections.owners import entry_path
from covey.errors import Refused

from support.declared.removals.cluster import Cluster
from support.declared.removals.host import CLASSES, FOUND, KEY, PARTIAL, Fault, Host, Stored
from support.declared.world import Broken

UNTIL_SETTLED = 100
MAX_DECISIONS = 8
VARIANTS = 128
CHOICES = 72
PAGE_WITH_UNDEFINE = 1
TYPO = {"role": "Web"}
RESTORABLE = ("File", "Page")
OTHER = {"web": "db", "db": "web"}
APPLIES = {"declare": 4, "drop": 6, "mistype": 2, "narrow": 1, "rename": 1, "list_too": 2}
EVENTS = {"hide": 3, "restart": 1, "power": 1, "write": 2, "roll_back": 2, "break_call": 6, "use": 3, "switch": 2}


class Before(NamedTuple):
    """What preceded an apply of `owner`. `resources` has those of each host, or is None if they were still changing."""

    owner: str
    version: int
    entries: dict
    owners: dict
    resources: dict | None


def is_declared(entries, host, cls):
    selectors = [entry.get("selector", {}) for entry in entries.values() if entry["class"] == cls]
    return cls in host.resources and any(selector.items() <= host.labels.items() for selector in selectors)


class RemovalWorld:
    """The variant's lowest three bits say which resources the first host has. A second host has the other ones.

    The next bit guards the changes. The one after it replaces the hosts' buckets by a zone, which is cluster-scoped.
    """

    def __init__(self, runner, clock, variant):
        clock.time = 0.0
        self._call = runner.get_loop().run_until_complete
        self._is_guarded = variant // 8 % 2 == 1
        self._classes = (*RESTORABLE, "Zone" if variant // 16 % 2 else "Bucket")
        self.hosts = list(self._create_hosts(clock, variant))
        for host in self.hosts:
            host.on_lost_copy = self._check_lost_copy
        self.cluster = Cluster(self.hosts, clock, {cls: CLASSES[cls] for cls in self._classes})
        self.cluster.on_complete = self._check_completion
        self.decided_steps = 0
        self._unfinished_releases = set()
        self._has_lost_host = False
        self._has_switched = False
        self._also_listed = {}
        """By name, the owner whose file lists a declaration of the other one."""
        self._marks = {}
        """By host and class, the rows of the removals that were confirmed since that host was last settled."""
        self._restorations = set()
        """The hosts and classes for which such a row says that the resource goes back to what covey has found."""
        self._irreversible = set()
        """The hosts and classes for which such a row is marked as irreversible."""
        self._settled = {host: dict(host.resources) for host in self.hosts}
        self._is_settled = True
        self._before = None
        self._doomed = set()
        """The hosts and classes of the deletions that the last command has confirmed."""
        self._found = defaultdict(set)
        """By host and class, the resources that were there while undeclared, since covey has last deleted its own."""
        self._declared = defaultdict(list)
        """By class, the values that earlier versions have declared."""
        self._journals = {host: [host.saved_journal] for host in self.hosts}
        """The journal with which each host has started, which is empty, and those with which it has settled."""

    def _create_hosts(self, clock, variant):
        first = {cls: FOUND if (variant >> bit) % 2 else None for bit, cls in enumerate(self._classes)}
        if "Zone" in first:
            yield Host(
                actor_number("dns"), actor_name("dns"), {}, clock, {"Zone": first.pop("Zone")}, self._check_change
            )
        yield Host(1, "n1", {"role": "web", "rack": "1"}, clock, first, self._check_change)
        if variant >= 96:
            second = {cls: None if stored else FOUND for cls, stored in first.items()}
            yield Host(2, "n2", {"role": "web", "rack": "2"}, clock, second, self._check_change)

    def run(self, rounds):
        is_settled = self._call(self.cluster.run(rounds))
        for _ in range(MAX_DECISIONS):
            if not (is_settled and (self._decide_halted_steps() or self._retry_after_fault())):
                break
            is_settled = self._call(self.cluster.run(rounds))
        if rounds == UNTIL_SETTLED and not is_settled:
            raise Broken("done", "the hosts never settle")
        return is_settled

    def _decide_halted_steps(self):
        """Permit another attempt at each halted step, which a plan marks. Return whether there is any."""
        halted = self._call(read_halted(self.cluster))
        verdicts = {}
        for number, step in halted:
            host = self.cluster.by_number[number]
            if not host.is_online:
                continue
            self._irreversible.add((host, step.cls))
            if any(each.cls == step.cls for each in host.mirror.tombstones.values()):
                verdicts[step.id] = "remove"
            elif is_declared(self.cluster.entries, host, step.cls) and step.cls not in host.switched:
                verdicts[step.id] = "restore"
            else:
                verdicts[step.id] = "keep"
                host.accept_damage(step.cls)
        self.decided_steps += len(verdicts)
        if verdicts:
            self._call(store_verdicts(self.cluster, verdicts))
            self.cluster.start_rollout()
        return bool(verdicts)

    def _retry_after_fault(self):
        """Retry what a fault has halted, once for each host. Return whether there is such a thing."""
        faulty = [host for host in self.hosts if host.has_had_fault]
        if not (faulty and self._has_given_up()):
            return False
        faulty[0].has_had_fault = False
        self.cluster.start_rollout()
        return True

    def _has_given_up(self):
        return self.cluster.is_halted or any(host.node.given_up for host in self.hosts)

    # --- operations ---

    def declare(self, choice):
        """Create, adopt or edit a resource, perhaps with a further attribute or a selector."""
        values = {"Path": KEY, "Content": ("found", "first", "second")[choice // 3 % 3]}
        if choice // 9 % 2:
            values["Mode"] = "600"
        entry = {"class": self._class_of(choice), "values": values}
        if choice // 18 % 2 and entry["class"] != "Zone":
            entry["nodes"] = {"role": "web"}
        if self._is_guarded:
            entry["rollout"] = {"at_once": 1}
        name = self._name_of(choice) or self._class_of(choice).lower()
        self._apply(self._owner_of(name) or list(OTHER)[choice // 36 % 2], {name: entry})

    def drop(self, choice):
        if name := self._name_of(choice):
            self._apply(self._owner_of(name), {name: None}, undefine=choice // 3 % 4 != 3)

    def mistype(self, choice):
        self._select(choice, TYPO)

    def narrow(self, choice):
        self._select(choice, {"rack": "1"}, undefine=choice // 3 % 4 != 3)

    def _select(self, choice, selector, undefine=True):
        if (name := self._name_of(choice)) and self._class_of(choice) != "Zone":
            entry = as_written(self.cluster.entries[name]) | {"nodes": selector}
            self._apply(self._owner_of(name), {name: entry}, undefine)

    def rename(self, choice):
        if name := self._name_of(choice):
            self._apply(self._owner_of(name), {name: None, f"{name}-2": as_written(self.cluster.entries[name])})

    def list_too(self, choice):
        """Copy an entry to the other owner's file, as the first half of a move."""
        if name := self._name_of(choice):
            self._also_listed[name] = OTHER[self._owner_of(name)]
            self._apply(self._also_listed[name], {})

    def hide(self, choice):
        for host in self._hosts_of(choice):
            host.hide(self._class_of(choice), choice // 3 % 4 + 0.5)

    def write(self, choice):
        """Create or edit a resource by hand, while nothing declares it."""
        if self._is_settled and not self._name_of(choice):
            for host in self._hosts_of(choice):
                host.write(self._class_of(choice), FOUND._replace(content=f"edited after {self.cluster.version}"))
            self._before = None
            self._doomed = set()
            self.check_settled()

    def use(self, choice):
        """Add data to a declared resource other than a file."""
        cls = self._class_of(choice)
        if self._is_settled and self._name_of(choice) and cls != "File":
            for host in self._hosts_of(choice):
                if host.resources[cls]:
                    host.use(cls)
            self._before = self._before and self._before._replace(resources=None)
            self.check_settled()

    def break_call(self, choice):
        """Have the next call go wrong, or the one after it, or both. The second may be a retry or an undo."""
        fault = list(Fault)[choice // 3 % len(Fault)]
        other = list(Fault)[choice // 36 % 2]
        faults = ([fault], [None, fault], [fault, other])[choice // 12 % 3]
        for host in self._hosts_of(choice):
            host.break_next_calls(self._class_of(choice), faults)

    def switch(self, choice):
        """Point a plugin at another backend, which may have a namesake. No earlier plan allows the loss of that."""
        cls = self._class_of(choice)
        namesake = Stored("first", "640", f"{FOUND.data} elsewhere after {self.cluster.version}")
        stored = namesake if choice // 3 % 4 else None
        for host in [] if cls == "File" else self._hosts_of(choice):
            if not host.switch_backend(cls, stored):
                continue
            self._settled[host][cls] = stored
            self._found[host, cls] = {stored}
            self._marks.pop((host, cls), None)
            self._restorations.discard((host, cls))
            self._doomed.discard((host, cls))
            self._before = self._before and self._before._replace(resources=None)
            self._is_settled = False
            self._has_switched = True

    def restart(self, choice):
        self._hosts_of(choice)[0].restart()
        self.cluster.distribute()

    def revert(self, choice):
        """Restart a host with an earlier journal. A wiped host, under any name, has the first one."""
        host = self._hosts_of(choice)[0]
        journals = self._journals[host]
        host.restart(journals[choice // 3 % len(journals)])
        host.uncertain_origins.update(host.resources)
        self._before = None
        self.cluster.distribute()

    def revert_in_deletion(self, choice):
        """Delete a page, and revert its host just after the first attempt has damaged it.

        The journal is an earlier settled one, or the one that the host had while its controller was saving the copy.
        """
        host = self._hosts_of(choice)[0]
        self.drop(PAGE_WITH_UNDEFINE)
        host.damages_next_deletion = True
        for _ in range(UNTIL_SETTLED):
            if not host.damages_next_deletion or self.run(1):
                break
        if not host.damages_next_deletion:
            self._journals[host].append(host.journal_during_save)
            self.revert(choice)
            self._doomed.discard((host, "Page"))
            self.run(UNTIL_SETTLED)
            if host.resources["Page"]:  # The operator removes the remains.
                host.write("Page", None)
            if (host, "Page") in self._irreversible:
                # The node cannot tell the attempt's copy from the earlier one, and the plan has promised neither.
                host.accept_damaged_copies("Page")
        host.damages_next_deletion = False

    def power(self, _):
        """Switch the second host off or on. If its loss has halted a rollout, the operator retries on its return."""
        if host := self.cluster.by_number.get(2):
            host.is_online = not host.is_online
            self._has_lost_host = True
            host.restart()
            if host.is_online and self.cluster.is_halted:
                self.cluster.start_rollout()
        self.cluster.distribute()

    def roll_back(self, choice):
        """Take the last apply back, for its owner or for all, and perhaps without `--undefine` at first."""
        before = self._before
        if before is None:
            return
        self._before = None
        owner = before.owner if choice // 3 % 2 else None
        own = [name for name in before.entries if owner in (None, before.owners[entry_path(SECTION, name)])]
        listed = {name: as_written(before.entries[name]) for name in own}
        options = {"is_rollback": True, "rollback_to": before.version, "owner": owner, "restored_owners": before.owners}
        is_repeated = choice // 6 % 4 == 3
        slips = self._find_slips(listed, owner)
        allowed = {
            (host, cls): self._list_allowed(host, cls, earlier[cls], before.entries, slips)
            for host, earlier in (before.resources or {}).items()
            for cls in RESTORABLE
            if cls in earlier
        }
        if is_repeated:
            self._command(listed, undefine=False, **options)
            self.run(UNTIL_SETTLED)
        self._command(listed, undefine=True, is_repeated=is_repeated, **options)
        self.finish()
        for (host, cls), results in allowed.items():
            if results and host.resources[cls] not in results and cls not in host.uncertain_origins:
                raise Broken("as it was", f"the {cls} on {host.name} is {host.resources[cls]}, not one of {results}")

    def roll_back_all(self, undefine, is_repeated=False):
        """Go back to before the first apply. No generated episode does this."""
        self._command({}, undefine, owner=None, is_rollback=True, rollback_to=0, is_repeated=is_repeated)
        self.run(UNTIL_SETTLED)

    def _class_of(self, choice):
        return self._classes[choice % 3]

    def _hosts_of(self, choice):
        return [host for host in self.cluster.online if self._class_of(choice) in host.resources]

    def _name_of(self, choice):
        cls = self._class_of(choice)
        return next((name for name, each in self.cluster.entries.items() if each["class"] == cls), None)

    def _owner_of(self, name):
        return self.cluster.owners.get(entry_path(SECTION, name))

    def _apply(self, owner, edits, undefine=True):
        """Apply an owner's file with some entries replaced, or dropped if they are None."""
        cluster = self.cluster
        names = [name for name in cluster.entries if owner in (self._owner_of(name), self._also_listed.get(name))]
        listed = {name: as_written(cluster.entries[name]) for name in names} | edits
        resources = {host: dict(host.resources) for host in self.hosts} if self._is_settled else None
        before = Before(owner, cluster.version, cluster.entries, cluster.owners, resources)
        try:
            self._command({name: entry for name, entry in listed.items() if entry}, undefine, owner=owner)
        except Refused as error:
            if "would cancel" not in error.message:  # The other owner's removal may still be pending.
                raise
        if cluster.entries != before.entries:
            self._before = before

    def _command(self, listed, undefine, **options):
        slips = self._find_slips(listed, options["owner"])
        claimants = {self.cluster.entries[name]["class"]: owner for name, owner in self._also_listed.items()}
        stored = {name: encode_selector(entry) for name, entry in listed.items()}
        entries = self.cluster.entries
        plan = self._call(self.cluster.apply(stored, undefine, **options))
        self._note_unfinished_releases(plan)
        self._is_settled = False
        self._doomed = set()  # A later command may cancel a removal.
        if self.cluster.entries != entries:
            self._remember(entries)
        names = {entry["class"]: name for name, entry in self.cluster.entries.items()}  # One may have been renamed.
        self._also_listed = {names[cls]: owner for cls, owner in claimants.items() if cls in names}
        for row in plan.node_changes:
            if undefine and row.removal in ("delete", "restore"):
                self._mark(row, slips, "is_rollback" in options)

    # --- promises ---

    def _note_unfinished_releases(self, plan):
        """No undo deletes a page. If its guarded creation is released unfinished, a rollback may say that it stays."""
        for row in (row for row in plan.node_changes if (row.cls, row.action) == ("Page", "release")):
            for host in (host for host in self.hosts if host.name in row.nodes):
                if row.removal == "leave" and host in self._unfinished_releases:
                    host.uncertain_origins.add("Page")
                if self._is_guarded and not self._is_settled:
                    self._unfinished_releases.add(host)

    def _remember(self, replaced):
        """Note what the entries of a replaced version have declared, and what they have left to the hosts."""
        for entry in replaced.values():
            self._declared[entry["class"]].append(entry["values"])
        for host in self.hosts:
            for cls, stored in host.resources.items():
                if stored and not is_declared(replaced, host, cls):
                    self._found[host, cls].add(stored)

    def _find_slips(self, listed, owner):
        """Return the classes whose resources a file must not remove."""
        slips = {entry["class"] for entry in listed.values() if entry.get("nodes") == TYPO}
        return slips | {self.cluster.entries[name]["class"] for name, by in self._also_listed.items() if by != owner}

    def _mark(self, row, slips, is_rollback):
        if row.cls in slips:
            raise Broken("slip", f"the plan removes the {row.cls} from {row.nodes}")
        for host in (host for host in self.hosts if host.name in row.nodes):
            stored = host.resources[row.cls]
            has_own_data = row.cls != "File" and stored and stored.data.startswith(FOUND.data)
            if is_rollback and has_own_data and (row.removal == "delete" or row.cls not in RESTORABLE):
                raise Broken("adopted", f"a rollback deletes the {row.cls} that {host.name} had")
            # A plan cannot know that an offline host has never had the declaration, and so keeps its own resource.
            is_foreign = not (host.is_online or row.cls == "File" or host.convergence.workload.records.get(row.cls))
            may_have_other_options = self._has_switched and not host.is_online  # Nor can it know of those.
            if row.removal == "delete" and not (is_foreign or may_have_other_options):
                self._doomed.add((host, row.cls))
            if row.removal == "delete" and not row.is_adopted:
                self._found[host, row.cls].clear()
            if row.is_irreversible:
                self._irreversible.add((host, row.cls))
            if row.removal == "restore":
                self._restorations.add((host, row.cls))
            # The row of an offline host says that restoring deletes what covey has created.
            if row.removal == "delete" or row.has_cause(Cause.UNKNOWN_ORIGIN):
                self._marks[host, row.cls] = row

    def _check_change(self, host, cls, before, after):
        if before is None or before.data == PARTIAL or (after and after.data == before.data):
            return
        is_saved_original = cls in host.uncertain_origins and host.is_original(cls, after)
        if is_saved_original and after is None and (host, cls) in self._restorations & self._irreversible:
            return  # The plan has said that all changes since the original are lost, and the original is an absence.
        is_original = after in self._found[host, cls] or (after and cls in host.uncertain_origins)
        if (host, cls) in self._restorations and is_original:
            if (host, cls) not in self._irreversible:
                raise Broken("marked", f"the restoration over the {cls} on {host.name} was not marked as irreversible")
            return
        settled = self._settled[host][cls]
        is_new = settled is None or settled.data != before.data
        if is_new and self._is_guarded and cls == "File":
            return  # A guarded creation is undone if its declaration is replaced before it has succeeded.
        row = self._marks.get((host, cls))
        if row is None:
            raise Broken("marked", f"{host.name} has lost its {cls}, {before}")
        if cls not in RESTORABLE and not row.is_irreversible:
            raise Broken("marked", f"the loss of the {cls} on {host.name} was not marked as irreversible")

    def _check_lost_copy(self, host, cls, copy):
        if (host, cls) not in self._irreversible:
            raise Broken("marked", f"{host.name} has replaced the only copy of {copy}, which was not marked")

    def _list_allowed(self, host, cls, earlier, target, slips):
        """Return what a resource may be after a rollback to the entries `target`, under which it was `earlier`.

        Return None if that depends on how far an unfinished change gets.
        """
        if is_declared(target, host, cls) or not is_declared(self.cluster.entries, host, cls):
            return {earlier}
        if cls in slips:
            # Only a removal could take the apply back, and `slip` forbids it: the selector of the target matches no
            # node, or the other owner lists the resource. So it stays as it is, unless a change is unfinished.
            return {host.resources[cls]} if self._is_settled else None
        (values,) = (entry["values"] for entry in self.cluster.entries.values() if entry["class"] == cls)
        if earlier is None and values in self._declared[cls]:
            # The apply may have undone the deletion of an adopted resource, and so given the host its own one back.
            # `adopted` forbids deleting that, so it goes back to what covey has found.
            return {None, *self._found[host, cls]}
        return {earlier}

    def check_settled(self):
        if self.cluster.is_halted and self.cluster.online != self.hosts:
            return  # `finish` brings the lost host back, and checks then.
        for host in self.cluster.online:
            self._settled[host] = dict(host.resources)
            self._journals[host].append(host.saved_journal)
            for cls in host.resources:
                self._marks.pop((host, cls), None)
                self._restorations.discard((host, cls))
                self._irreversible.discard((host, cls))
                self._check_resource("done", host, cls)
        self._is_settled = self.cluster.online == self.hosts

    def _check_completion(self):
        """Check the resources of the rollout's changes. Drift and hosts that catch up are repaired outside a turn."""
        if self._has_lost_host or self._has_switched:
            return
        for host in self.hosts:
            for cls in self.cluster.changed_classes & host.resources.keys():
                self._check_resource("reported", host, cls)

    def _check_resource(self, promise, host, cls):
        stored = host.resources[cls]
        if stored and (host, cls) in self._doomed:
            raise Broken(promise, f"the {cls} is still on {host.name}")
        if not is_declared(self.cluster.entries, host, cls):
            return
        (values,) = (entry["values"] for entry in self.cluster.entries.values() if entry["class"] == cls)
        if stored is None or stored.data == PARTIAL or stored.content != values["Content"]:
            raise Broken(promise, f"the {cls} on {host.name} is {stored}")

    def finish(self):
        if self.cluster.online != self.hosts:
            self.power(0)
        self.run(UNTIL_SETTLED)
        self.check_settled()


def generate(seed):
    """Return a few applies and faults, most of them about one class, and a rollback of the last apply."""
    rng = random.Random(seed)
    names = ["break_call", "declare"] if rng.random() < 0.2 else ["declare"]
    for _ in range(rng.randint(0, 4)):
        last_apply = next(name for name in reversed(names) if name in APPLIES)
        applies = {"declare": 8} if last_apply == "drop" else APPLIES  # The others need a declaration.
        weights = applies | EVENTS
        names += rng.choices(list(weights), list(weights.values()))
    first = rng.randrange(CHOICES)
    episode = []
    for name in [*names, "roll_back"]:
        same_class = rng.randrange(first % 3, CHOICES, 3)
        (choice,) = rng.choices([first, same_class, rng.randrange(CHOICES)], [5, 4, 1])
        is_interrupted = rng.random() < (0.7 if name == "hide" else 0.2)
        episode.append((name, choice, rng.randrange(4) if is_interrupted else UNTIL_SETTLED))
    return episode
