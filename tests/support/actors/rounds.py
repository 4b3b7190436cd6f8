"""One round: an apply, a fault in its turn, and the checks. A fault is a function that takes the `Round`."""

import asyncio
import math
import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
import yaml
from covey.cli.lab import partitions
from covey.components.resources.actors.candidacy import LEASE_SECONDS
from covey.testing import Answer, Node

from support.waiting import block_until

from .site import DATABASES, Release, Site

MAX_TAKEOVER_SECONDS = LEASE_SECONDS + 5


class Round:
    """`actor` has the lock as the round begins. Commands go through `other`, which no fault hits."""

    def __init__(self, site: Site, seed: str) -> None:
        self.site = site
        self.random = random.Random(seed)
        self.actor = site.wait_for_candidates()
        self.token = site.lock_queue().lowest_token
        self.other = self.random.choice([node for node in site.nodes if node is not self.actor])
        self.began_at = time.time()
        self.takeover_seconds: float | None = None
        self.outcome = ""
        self.node_scope = (math.inf, math.inf)
        """From when to when all nodes may have had `scope: node`, so that each could make changes."""
        self._previous = site.values()
        self._limit = site.rows + 1
        self._owner = "reports" if self._previous[1][0] == "shop" else "shop"
        self._check_passes = True
        self._removed = ""
        self._fault_at = math.inf

    def run(self, fault: Fault) -> None:
        self._add_rows()
        self.site.log(f"{self.actor.name} acts with the token {self.token}; commands go to {self.other.name}")
        fault(self)
        self._check_turn()
        self.site.cluster.wait_online()
        self.site.wait_for_candidates()
        self._check_changes()
        self._check_rows()

    # --- the steps of faults ---

    def declarations(self, **keys: Any) -> dict[str, Any]:
        """Return this round's declarations, each with these further keys."""
        return {name: each | keys for name, each in self.site.declarations(self._limit, self._owner).items()}

    def apply(self) -> None:
        """Start a turn that changes two roles and two databases. Unless its check fails, it replaces a third."""
        site = self.site
        self._check_passes = self.random.random() < 0.75
        declarations = self.declarations(rollout={"check": ["true" if self._check_passes else "false"]})
        if self._check_passes:
            self._removed = site.scratch
            site.scratch = f"scratch_{self._limit}"
        if site.scratch:
            declarations[site.scratch] = {"class": "Database", "values": {"Name": site.scratch, "Owner": "reader"}}
        undefine = [("Database", self._removed, "actor:roles")] if self._removed else []
        site.apply(self.other, declarations, undefine=undefine)
        site.log(f"applied the limit {self._limit}, with a check that {'passes' if self._check_passes else 'fails'}")

    def apply_until_mid_turn(self) -> None:
        """Return at a seeded point of the turn: at its start, after one of its changes, or during its check."""
        count = self.random.randint(0, 4)
        delay = self.random.choice([0.0, 0.0, self.random.uniform(0, 1.5)])
        applied_at = time.time()
        self.apply()
        block_until(lambda: len(self.site.changes(applied_at)) >= count, f"{count} changes")
        time.sleep(delay)
        self.note_fault()

    def apply_and_undefine(self, declarations: dict[str, Any]) -> Answer:
        """Run the command that would remove what is no longer declared for some node."""
        path = self.site.directory / "cluster.yaml"
        path.write_text(yaml.safe_dump({"covey": 1, "resources": declarations}))
        answer = self.other.covey(
            "cluster", "apply", str(path), "--prune", "--undefine", "--yes", "--allow-irreversible"
        )
        self.site.log(f"apply --prune --undefine: {answer}")
        return answer

    def note_fault(self) -> None:
        self.site.log("the fault begins")
        self._fault_at = time.time()

    def wait_for_takeover(self) -> None:
        """Measure the time from the fault to the first statement of a later term."""
        first = block_until(lambda: self.site.first_call(self.token + 1), "a takeover", 60)
        self.takeover_seconds = first.time - self._fault_at
        self.site.log(f"{first.node} took over after {self.takeover_seconds:.1f} s")

    def controller(self) -> psutil.Process:
        """Return the actor's process for the example. The kernel cuts the names of all controllers to the same text."""
        candidates = self._processes_named("covey:controlle")
        (process,) = [each for each in candidates if "psycopg" in Path(f"/proc/{each.pid}/maps").read_text()]
        return process

    def resource_manager(self) -> psutil.Process:
        (process,) = self._processes_named("covey:resources")
        return process

    def _processes_named(self, name: str) -> list[psutil.Process]:
        return [psutil.Process(pid) for pid, each in self.actor.processes().items() if each == name]

    def reload(self, node: Node, release: Release) -> None:
        self.site.install(node, release)
        answer = node.covey("reload")
        self.site.log(f"{node.name} has loaded {release}: {answer}")
        assert answer.code == 0, answer

    def shuffled_nodes(self) -> list[Node]:
        return self.random.sample(self.site.nodes, len(self.site.nodes))

    @contextmanager
    def partitioned(self) -> Iterator[None]:
        """Cut the actor off from the other nodes, though not from the database."""
        for node in self.site.nodes:
            if node is not self.actor:
                asyncio.run(partitions.cut(self.actor, node, one_way=False, network=None))
        yield
        asyncio.run(partitions.heal(self.site.nodes))

    # --- the checks ---

    def _check_turn(self) -> None:
        """The turn ends with the new or the previous values, and the status says which."""
        status = self.site.wait_for_rollout(self.other)
        self.site.log(f"the rollout is {status['state']}: {status['message']}")
        self.outcome = status["state"]
        if self.outcome != "complete":
            assert self.outcome == "halted" and "the previous values are back" in status["message"], status
            assert self.site.values() == self._previous, status
            return
        assert self._check_passes, status
        assert self.site.values() == ([self._limit] * 2, [self._owner] * 2), status
        databases = self.site.server.sql("SELECT datname::text FROM pg_database")
        assert self._removed not in databases
        assert not self.site.scratch or self.site.scratch in databases

    def _check_changes(self) -> None:
        """Each change since the previous round's check has come from the lock's holder."""
        changes = self.site.changes(0.0)[self.site.judged_changes :]
        self.site.judged_changes += len(changes)
        self.site.lock_queue()  # The judgement needs a sample from after the last change.
        for change in changes:
            if not self.node_scope[0] <= change.time <= self.node_scope[1]:
                actors = self.site.terms.possible_actors(change.time)
                assert change.node in actors, f"{change}, while the lock was with {sorted(actors)}"
                self.site.doubtful_changes += len(actors) > 1

    def _add_rows(self) -> None:
        self.site.rows += 1
        for name in DATABASES:
            with self.site.connect(name) as session:
                session.execute("INSERT INTO rows VALUES (%s)", [self.site.rows])

    def _check_rows(self) -> None:
        for name in DATABASES:
            with self.site.connect(name) as session:
                assert session.execute("SELECT count(*) FROM rows").fetchone() == (self.site.rows,)


Fault = Callable[[Round], None]


@contextmanager
def frozen(processes: list[psutil.Process]) -> Iterator[None]:
    for process in processes:
        with suppress(psutil.NoSuchProcess):  # It may be the command of a check.
            process.suspend()
    yield
    for process in processes:
        with suppress(psutil.NoSuchProcess):  # The daemon replaces a process that does not respond.
            process.resume()


# --- the faults ---


def kill_daemon(round: Round) -> None:
    round.apply_until_mid_turn()
    round.actor.kill()
    round.wait_for_takeover()
    round.actor.start()


def kill_controller(round: Round) -> None:
    _kill(round, round.controller())


def kill_resource_manager(round: Round) -> None:
    _kill(round, round.resource_manager())


def _kill(round: Round, process: psutil.Process) -> None:
    round.apply_until_mid_turn()
    process.kill()
    round.wait_for_takeover()


def freeze_node(round: Round) -> None:
    _freeze(round, [psutil.Process(pid) for pid in round.actor.processes()])


def freeze_controller(round: Round) -> None:
    _freeze(round, [round.controller()])


def freeze_resource_manager(round: Round) -> None:
    _freeze(round, [round.resource_manager()])


def _freeze(round: Round, processes: list[psutil.Process]) -> None:
    round.apply_until_mid_turn()
    with frozen(processes):
        round.wait_for_takeover()


def partition(round: Round) -> None:
    round.apply_until_mid_turn()
    with round.partitioned():
        round.wait_for_takeover()


def partition_briefly(round: Round) -> None:
    """The actor may keep its lock or lose it."""
    round.apply_until_mid_turn()
    with round.partitioned():
        time.sleep(round.random.uniform(1, LEASE_SECONDS))


def block_a_change_past_the_lease(round: Round) -> None:
    """The statement waits in the server, where it outlives its sender. Only the fence can stop it."""
    site = round.site
    controller = round.controller()
    waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
    with site.connect() as admin, admin.transaction(force_rollback=True):
        admin.execute("ALTER DATABASE shop CONNECTION LIMIT 100")
        round.apply()
        (backend,) = block_until(lambda: site.server.sql(waiting), "a change to block")
        round.note_fault()
        with round.partitioned():
            round.wait_for_takeover()
            assert not controller.is_running() or controller.status() == psutil.STATUS_ZOMBIE
        block_until(lambda: backend not in site.server.sql(waiting), "the fence to end the session", 10)


def replace_plugin(round: Round) -> None:
    """Upgrade or downgrade the nodes one by one."""
    release: Release = "1.1" if round.site.releases["n1"] == "1.0" else "1.0"
    round.apply_until_mid_turn()
    for node in round.shuffled_nodes():
        round.reload(node, release)


def upgrade_scope(round: Round) -> None:
    """Declarations for one node survive the upgrade to `scope: cluster`, and then the removal of their `nodes`."""
    _downgrade_scope(round)
    round.site.apply(round.other, round.declarations(nodes=[round.actor.name]))
    time.sleep(round.random.uniform(0, 1))
    _upgrade_scope(round, round.shuffled_nodes())
    _change_nodes(round)


def upgrade_scope_with_a_pending_removal(round: Round) -> None:
    """An offline node is told to remove "its" databases, which are the cluster's by the time that it returns."""
    site = round.site
    absent = round.actor
    _downgrade_scope(round)
    site.apply(round.other, round.declarations(nodes=[absent.name]))
    assert site.wait_for_rollout(round.other)["state"] == "complete"
    absent.stop()
    removals = [("Database", name, absent.name) for name in DATABASES]
    site.apply(round.other, round.declarations(nodes=[round.other.name]), undefine=removals)
    _upgrade_scope(round, [node for node in round.shuffled_nodes() if node is not absent])
    block_until(lambda: site.first_call(round.token + 1), "an actor")
    absent.start()
    absent.wait_ready()
    round.reload(absent, "1.0")
    _change_nodes(round)


def _downgrade_scope(round: Round) -> None:
    *others, last = round.shuffled_nodes()
    for node in others:
        round.reload(node, "0.1")
    round.node_scope = (time.time(), math.inf)
    round.reload(last, "0.1")
    round.site.scratch = ""  # The next apply prunes its declaration, and leaves the database.
    round.site.cluster.wait_ready()


def _upgrade_scope(round: Round, nodes: list[Node]) -> None:
    first, *others = nodes
    round.reload(first, "1.0")
    round.node_scope = (round.node_scope[0], time.time())
    for node in others:
        round.reload(node, "1.0")


def _change_nodes(round: Round) -> None:
    round.site.wait_for_candidates()
    third = next(node for node in round.site.nodes if node not in (round.actor, round.other))
    refusal = round.apply_and_undefine(round.declarations(nodes=[third.name]))
    assert refusal.code != 0 and "on no particular node" in refusal.err, refusal
    answer = round.apply_and_undefine(round.declarations())
    assert answer.code == 0, answer


WEIGHTS: dict[Fault, int] = {
    kill_daemon: 12,
    kill_controller: 18,
    kill_resource_manager: 12,
    freeze_node: 8,
    freeze_controller: 4,
    freeze_resource_manager: 4,
    partition: 10,
    partition_briefly: 6,
    block_a_change_past_the_lease: 6,
    replace_plugin: 14,
    upgrade_scope: 3,
    upgrade_scope_with_a_pending_removal: 3,
}
"""How often each fault occurs in 100 rounds."""
