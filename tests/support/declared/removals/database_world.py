"""An operator declares, edits, drops and rolls back two databases, while a client writes and calls go wrong.

`ledger.py` has the promises about the rows. These are checked whenever the hosts have nothing left to do:

| Promise | Meaning |
|---|---|
| visible | Until somebody decides, the drift and each plan show a step that has failed and has not reached its aim |
| returned | A database without drift has the rows that a plan has said will return |
| unused | A removal that was never attempted needs no new confirmation, unless a restart has followed its save |
| fate | Each host has done what its row of the plan has said: see `fates.py` |
| progress | Once the faults are over and the operator has decided, there is no drift, and the hosts match the file |

An episode is a list of `(operation, choice, rounds to run afterwards)`. The lowest bit of the choice selects the key.
"""

import random

from covey.components.interfaces.rollouts import FAILED_STATES
from covey.components.management.declared.model.actors import actor_name, actor_number
from covey.errors import Refused
from msgspec.structs import replace

from support.declared import hosts
from support.declared.removals.cluster import Cluster
from support.declared.removals.databases import KEYS, REJECTED, UNHEALTHY, Database, DatabaseHost, Fault
from support.declared.removals.ledger import REMOVAL, RETURN, Ledger
from support.declared.world import Broken

CLASS = "Database"
UNTIL_SETTLED = 1000
SETTLE_SECONDS = 5.0
MAX_DECISIONS = 4
CHOICES = 3380

# Parts of a variant, which add up.
FOUND = 1
LATE_BACKEND = 2
GUARDED = 4
CHECKED = 8
SECOND_HOST = 12
CLUSTER_SCOPE = 24
VARIANTS = 36

POLICIES = (None, {"at_once": 1}, {"at_once": 1, "check": ["probe"], "timeout": "6s"})
CONTENTS = ("first", "first", "second", REJECTED, UNHEALTHY)


class DatabaseWorld:
    def __init__(self, runner, clock, variant):
        clock.time = 0.0
        self._clock = clock
        self._call = runner.get_loop().run_until_complete
        self._policy = POLICIES[variant % SECOND_HOST // GUARDED]
        description = replace(
            hosts.CLASSES["Page"],
            name=CLASS,
            settle=SETTLE_SECONDS if variant & LATE_BACKEND else 0.0,
            cluster_scoped=variant >= CLUSTER_SCOPE,
        )
        places = [(1, "n1"), (2, "n2")][: 1 + variant // SECOND_HOST]
        if description.cluster_scoped:
            places = [(actor_number(description.controller), actor_name(description.controller))]
        self.ledger = Ledger()
        found = KEYS if variant & FOUND else ()
        self.hosts = [DatabaseHost(*place, clock, description, self.ledger, found) for place in places]
        self.cluster = Cluster(self.hosts, clock, {CLASS: description})
        self._files = {0: {}}
        """By version, each key's name and content."""
        self._keeps = False
        self._asks = True

    @property
    def _file(self):
        return self._files[self.cluster.version]

    def run(self, rounds):
        is_settled = self._call(self.cluster.run(rounds))
        if rounds == UNTIL_SETTLED and not is_settled:
            raise Broken("progress", "the hosts never settle")
        return is_settled

    # --- commands ---

    def declare_both(self, _):
        self._apply({key: (key, "first") for key in KEYS})

    def declare(self, choice):
        self._apply(self._edit(self._file, choice), undefine=choice // 10 % 2 == 0)

    def drop(self, choice):
        self._apply(self._without(choice), undefine=choice // 2 % 5 != 4)

    def drop_both(self, _):
        self._apply({})

    def edit_and_drop(self, choice):
        """Drop one database, and edit or create the other one."""
        self._apply(self._edit(self._without(choice), choice ^ 1))

    def rename(self, choice):
        key = KEYS[choice % 2]
        if key in self._file:
            self._apply(self._file | {key: (f"{key}{self.cluster.version}", self._file[key][1])})

    def apply_again(self, choice):
        self._apply(self._file, undefine=choice // 2 % 3 != 2)

    def roll_back(self, choice):
        """Go back by one to three versions."""
        version = max(self.cluster.version - (1, 1, 1, 2, 3)[choice // 2 % 5], 0)
        self._apply(self._files[version], undefine=choice // 10 % 2 == 0, is_rollback=True, rollback_to=version)

    def retry(self, _):
        self._call(self.cluster.retry())

    def keep(self, choice):
        key = KEYS[choice % 2]
        for host in self._call(self.cluster.keep(CLASS, key)):
            self.ledger.note_keep(host, key)

    def prefer_keeping(self, _):
        """Decide by `resource keep` at the end, instead of confirming another attempt."""
        self._keeps = True

    def switch_client(self, _):
        """Change between the command and a program that calls the daemon itself, and so names no halted steps."""
        self._asks = not self._asks

    def _edit(self, file, choice):
        key = KEYS[choice % 2]
        name, _ = file.get(key, (key, ""))
        return file | {key: (name, CONTENTS[choice // 2 % len(CONTENTS)])}

    def _without(self, choice):
        return {key: each for key, each in self._file.items() if key != KEYS[choice % 2]}

    def _list_entries(self, file):
        common = {"class": CLASS} | ({"rollout": self._policy} if self._policy else {})
        return {name: common | {"values": {"Path": key, "Content": content}} for key, (name, content) in file.items()}

    def _apply(self, file, undefine=True, **options):
        def confirm(plan):
            self.ledger.note_plan(self.hosts, plan, self._file.keys(), file.keys(), undefine)

        try:
            self._call(self.cluster.apply(self._list_entries(file), undefine, confirm, self._asks, **options))
        except Refused:
            return
        self._files[self.cluster.version] = file

    # --- faults ---

    def break_deletion(self, choice):
        self._break_calls("undefine", choice)

    def break_restoration(self, choice):
        self._break_calls("restore", choice)

    def _break_calls(self, method, choice):
        """Have the next call go wrong, or the next two, or only the second."""
        fault = list(Fault)[choice // 2 % len(Fault)]
        other = list(Fault)[choice // 130 % len(Fault)]
        faults = ([fault], [fault], [fault, fault], [fault, other], [None, fault])[choice // 26 % 5]
        self._host(choice).faults[method] = faults

    def break_save(self, choice):
        self._host(choice).failing_saves = 1 + choice // 2 % 3

    def break_journal(self, choice):
        self._host(choice).failing_journal_writes = 1 + choice // 2 % 6

    def crash_soon(self, choice):
        host = self._host(choice)
        host.interrupt(choice // 2 % 12, host.crash)

    def pause_soon(self, choice):
        host = self._host(choice)
        host.interrupt(choice // 2 % 6, host.pause)

    def hide(self, choice):
        self._host(choice).hide(choice // 2 % 4 + 0.5)

    def restart(self, choice):
        self._host(choice).restart()
        self.cluster.distribute()

    def power(self, _):
        """Switch the second host off or on."""
        if host := self.cluster.by_number.get(2):
            host.is_online = not host.is_online
            host.restart()
            self.cluster.distribute()

    def create_by_hand(self, choice):
        """Create a database with the name of one that is neither declared nor being changed."""
        key = KEYS[choice % 2]
        if key not in self._file and self.run(UNTIL_SETTLED):
            self._clock.time += SETTLE_SECONDS
            for host in self.hosts:
                if key not in host.databases:
                    host.databases[key] = Database("first")
                    self.ledger.note_change_by_hand(host, key)
                host.write_rows()
                host.wake()

    def delete_by_hand(self, choice):
        key = KEYS[choice % 2]
        if self.run(UNTIL_SETTLED):
            self._host(choice).databases.pop(key, None)
            self._host(choice).wake()
            self.ledger.note_change_by_hand(self._host(choice), key)

    def _host(self, choice):
        return self.hosts[choice // 1690 % len(self.hosts)]

    # --- promises ---

    def check_settled(self):
        self.ledger.note_settled()
        for host in self.cluster.online:
            for key in KEYS:
                self._check_visibility(host, key)
                self._check_return(host, key)

    def _list_drift(self, host, key):
        return [item for item in self._call(host.list_drift()) if item.name[0] == key]

    def _check_visibility(self, host, key):
        account, database = self.ledger.accounts[host, key], host.databases.get(key)
        is_undeleted = account.failed_step == REMOVAL and database and not account.is_decided
        is_incomplete = account.failed_step == RETURN and database and database.is_incomplete
        is_permitted = any(permit.is_marked for permit in account.permits.values())
        if is_permitted or not (is_undeleted or is_incomplete):
            return
        subject = f"the failed {account.failed_step} of {key} on {host.name}"
        if not self._list_drift(host, key):
            raise Broken("visible", f"the drift lacks {subject}")
        _, plan, _ = self._call(self.cluster.plan(self._list_entries(self._file), undefine=False, asks=False))
        has_row = any(row.name[0] == key and host.name in row.nodes for row in plan.node_changes)
        if not has_row and not any(f"{CLASS} {key}" in each.replace("'", "") for each in plan.warnings):
            raise Broken("visible", f"a plan lacks {subject}")

    def _check_return(self, host, key):
        account, database = self.ledger.accounts[host, key], host.databases.get(key)
        is_lacking = database and not account.promised_rows <= database.rows
        if is_lacking and not self._list_drift(host, key) and not self.cluster.withholds(host):
            raise Broken("returned", f"{key} on {host.name} lacks rows that a plan has promised")

    def finish(self):
        self._asks = True
        for host in self.hosts:
            host.repair()
        if self.cluster.online != self.hosts:
            self.power(0)
        self._settle()
        file = {key: (name, each if each == "second" else "first") for key, (name, each) in self._file.items()}
        if file != self._file:
            self._apply(file)
            self._settle()
        self.retry(0)
        self._settle()
        self._check_unused_permits()
        for _ in range(MAX_DECISIONS):
            if not self._list_problems():
                return
            self._decide()
            self._settle()
        if problems := self._list_problems():
            raise Broken("progress", "; ".join(problems))

    def _settle(self):
        self.run(UNTIL_SETTLED)
        self.check_settled()

    def _check_unused_permits(self):
        """A failure elsewhere may hold a removal up."""
        if self.ledger.has_restarted_in_step or self.ledger.unsuccessful_attempts:
            return
        accounts = self.ledger.accounts.items()
        if any(account.may_undo and self._list_drift(host, key) for (host, key), account in accounts):
            return  # A turn has failed after a successful attempt.
        for (host, key), account in accounts:
            permit = account.permits.get(REMOVAL)
            if permit and key in host.databases and self._list_drift(host, key):
                raise Broken("unused", f"{host.name} has never tried to remove {key}")

    def _decide(self):
        """No apply goes on with the restoration of a database that is no longer declared."""
        for choice, key in enumerate(KEYS):
            if self._keeps or not (key in self._file or self.cluster.is_removing(CLASS, key)):
                self.keep(choice)
        self._apply(self._file, undefine=not self._keeps)
        if self._keeps:
            self.retry(0)  # Giving a step up does not resume a rollout that it has halted.

    def _list_problems(self):
        problems = [status.message] if (status := self._call(self.cluster.status())).state in FAILED_STATES else []
        for host in self.hosts:
            problems += [f"{host.name}: {item.message}" for item in self._call(host.list_drift())]
            for key, (_, content) in self._file.items():
                if key not in host.databases or host.databases[key].content != content:
                    problems.append(f"{key} on {host.name} is {host.databases.get(key)}")
        return problems


CALL_FAULTS = {"break_deletion": 6, "break_restoration": 6, "break_save": 1, "break_journal": 1}
INTERRUPTIONS = {"crash_soon": 5, "pause_soon": 2, "hide": 1, "restart": 1, "power": 2, "switch_client": 3}
COMMANDS = {
    "declare": 5,
    "drop": 3,
    "drop_both": 1,
    "edit_and_drop": 3,
    "rename": 1,
    "apply_again": 2,
    "roll_back": 6,
    "retry": 1,
    "keep": 1,
    "create_by_hand": 1,
    "delete_by_hand": 1,
}
REMOVALS = {"drop": 3, "edit_and_drop": 4, "drop_both": 1, "roll_back": 1}


def generate(seed):
    """Return a declaration, a removal and a few more commands, most of them about one key and after a fault."""
    rng = random.Random(seed)
    key = rng.randrange(2)
    faults = CALL_FAULTS | INTERRUPTIONS
    episode = [("prefer_keeping", 0, 0)] if rng.random() < 0.25 else []
    episode.append(("declare_both" if rng.random() < 0.7 else "declare", key, UNTIL_SETTLED))

    def add(weights, rounds):
        (name,) = rng.choices(list(weights), list(weights.values()))
        episode.append((name, rng.randrange(key if rng.random() < 0.85 else 1 - key, CHOICES, 2), rounds))

    for weights in [REMOVALS, *[COMMANDS] * rng.randint(1, 3)]:
        for _ in range(rng.choice([0, 1, 1, 2])):
            add(faults, 0)
        add(weights, rng.randrange(5) if rng.random() < 0.3 else UNTIL_SETTLED)
    return episode
