"""Rollouts under seeded schedules of outcomes, crashes, joins, retries and superseding applies.

Every step goes through the stored form. A declaration whose value is negative fails on every node.
"""

import random
from collections.abc import Iterator
from functools import partial

import msgspec
import pytest
from covey.components.management.declared.model.declaration import Declaration, RolloutPolicy, Trigger
from covey.components.management.declared.rollouts.blame import is_held_up, needs_continuation
from covey.components.management.declared.rollouts.services import Service, read_services, services_relying_on
from covey.components.management.declared.rollouts.state import Node, Progress, Rollout, TurnReport
from covey.components.management.declared.rollouts.stored import (
    CHANGES_KEY,
    PROGRESS_KEY,
    decode_changes,
    decode_progress,
    encode_rollout,
)
from covey.components.management.declared.rollouts.succession import successor
from covey.components.management.declared.rollouts.turns import MAX_SILENCE_SECONDS, STUCK_AFTER_SECONDS, advance
from covey.components.records.failover import MEMBERS, SERVICES, STANDBY, STATES, Definition
from support.seeds import random_seeds

GUARDED = RolloutPolicy()
ONE_BY_ONE = RolloutPolicy(at_once=1)


def note(value: int, rollout: RolloutPolicy | None = None, key: str = "", **more: object) -> Declaration:
    return msgspec.structs.replace(
        Declaration(cls="Note", values={"Key": key, "Value": value}, rollout=rollout), **more
    )


class World:
    """The stored rollout, and nodes that enforce what it assigns to them."""

    def __init__(self, count: int = 3, **declarations: Declaration) -> None:
        self.nodes = {f"n{number}": Node(f"id{number}", f"n{number}") for number in range(1, count + 1)}
        self.rollout = Rollout(declarations, {}, Progress())
        self.reports: list[TurnReport] = []
        self.applies = 0
        self.services: list[Service] = []

    @property
    def state(self) -> str:
        return self.rollout.progress.state

    def apply(self, **wanted: Declaration) -> None:
        self.applies += 1
        nodes = list(self.nodes.values())
        start = Progress(f"r{self.applies}")
        self._store(
            successor(self.rollout, wanted, nodes, start, lambda each: each.values["Key"] or None, self.services)
        )

    def retry(self) -> None:
        self.apply(**self.rollout.wanted)

    def advance(self, age: float = 0.0) -> None:
        ages = {record.id: age for record in self.rollout.progress.turns.values()}
        nodes = list(self.nodes.values())
        self.rollout.set_progress(advance(self.rollout, nodes, self.reports, ages, self.services))
        self._store(self.rollout)
        repeated = advance(self.rollout, nodes, self.reports, services=self.services)
        assert repeated == self.rollout.progress, "other nodes must agree"

    def report(self, name: str, **outcome: object) -> None:
        turn = self.rollout.assignment(self.nodes[name]).turn
        assert turn is not None
        self.reports.append(msgspec.structs.replace(TurnReport(turn.id), **outcome))
        self.advance()

    def set_online(self, name: str, is_online: bool) -> None:
        self.nodes[name] = self.nodes[name]._replace(is_online=is_online)
        self.advance()

    def active(self) -> list[str]:
        return [name for name, node in self.nodes.items() if self.rollout.assignment(node).turn]

    def values(self, name: str) -> list[int | None]:
        assigned = (self.rollout.assignment(node).declarations for node in self.nodes.values())
        return [each[name].values["Value"] if name in each else None for each in assigned]

    def _store(self, rollout: Rollout) -> None:
        stored = msgspec.json.decode(msgspec.json.encode(encode_rollout(rollout)))
        wanted = msgspec.json.decode(msgspec.json.encode(rollout.wanted), type=dict[str, Declaration])
        self.rollout = Rollout(wanted, decode_changes(stored.get(CHANGES_KEY)), decode_progress(stored[PROGRESS_KEY]))


@pytest.mark.parametrize(
    ("at_once", "expected"), [(None, [1, 3, 2, 1]), (1, [1, 1, 1, 1]), (2, [2, 2, 2, 1]), ("all", [4, 3, 2, 1])]
)
def test_at_once_sets_the_pace(at_once: int | None, expected: list[int]) -> None:
    world, counts = World(4), []
    world.apply(a=note(1, RolloutPolicy(at_once=at_once)))
    while active := world.active():
        counts.append(len(active))
        world.report(active[0])
    assert (counts, world.state, world.values("a")) == (expected, "complete", [1] * 4)


def test_the_strictest_pace_wins() -> None:
    world = World(4)
    world.apply(a=note(1, RolloutPolicy(at_once="all")), b=note(1, RolloutPolicy(at_once=2)), c=note(1))
    assert world.active() == ["n1"]
    world.report("n1")
    assert world.active() == ["n2", "n3"]


def test_declarations_for_different_nodes_are_tried_concurrently() -> None:
    world = World()
    world.apply(a=note(1, nodes=("n1", "n2")), b=note(1, nodes=("n2", "n3")))
    assert world.active() == ["n1", "n3"]


def test_only_the_nodes_whose_values_change_take_a_turn() -> None:
    world = World(a=note(1, nodes=("n1", "n2")))
    world.apply(a=note(1, per_node={"n2": {"Value": 2}}))
    world.report("n2")
    assert (world.active(), world.values("a")) == (["n3"], [1, 2, 1])


def test_an_absent_outcome_proves_nothing_and_leaves_the_previous_values() -> None:
    world = World(a=note(1))
    world.apply(a=note(2))
    world.report("n1", absent=("a",))
    assert (world.active(), world.values("a")) == (["n2"], [1, 2, 1])
    world.report("n2", absent=("a",))
    world.report("n3", absent=("a",))
    assert (world.state, world.values("a")) == ("complete", [2, 2, 2])


def test_a_node_that_is_about_to_get_the_class_must_wait_for_it() -> None:
    world = World()
    world.apply(a=note(1))
    world.rollout.set_progress(msgspec.structs.replace(world.rollout.progress, arriving={"Note": ("n1",)}))
    assert world.rollout.assignment(world.nodes["n1"]).arriving == {"Note"}


def test_a_failure_without_a_policy_is_stuck_until_its_node_succeeds_or_leaves() -> None:
    world = World(a=note(1))
    world.apply(a=note(2))
    world.report("n1", failed="a")
    assert world.state == "running"
    world.advance(STUCK_AFTER_SECONDS)
    assert (world.state, world.values("a")) == ("stuck", [2, 1, 1])
    world.set_online("n1", False)
    assert (world.state, world.values("a")) == ("running", [1, 2, 1])


@pytest.mark.parametrize(("policy", "state"), [(GUARDED, "halted"), (None, "stuck")])
def test_a_silent_turn_does_not_run_for_ever(policy: RolloutPolicy | None, state: str) -> None:
    world = World()
    world.apply(a=note(1, policy))
    world.advance(MAX_SILENCE_SECONDS)
    assert world.state == state


def test_a_lost_node_halts_the_rollout_and_a_retry_passes_it_over() -> None:
    world = World(a=note(1))
    world.apply(a=note(2, GUARDED))
    world.set_online("n1", False)
    assert (world.state, world.values("a")) == ("halted", [1, 1, 1])
    world.retry()
    assert world.active() == ["n2"]


def test_a_change_that_only_offline_nodes_have_is_still_tried_on_one_first() -> None:
    world = World()
    for name in ("n2", "n3"):
        world.set_online(name, False)
    world.apply(a=note(1, nodes=("n2", "n3")))
    assert world.state == "waiting"
    for name in ("n2", "n3"):
        world.set_online(name, True)
    assert world.values("a") == [None, 1, None]


def test_a_node_that_replaces_another_has_the_previous_values() -> None:
    world = World(a=note(1))
    world.apply(a=note(2, ONE_BY_ONE))
    world.report("n1")
    world.report("n2", failed="a", is_final=True)
    world.nodes["n1"] = Node("other", "n1")
    assert world.values("a") == [1, 1, 1]


def test_a_rollback_needs_turns_only_where_the_change_was_tried() -> None:
    world = World(a=note(1))
    world.apply(a=note(2, ONE_BY_ONE))
    world.report("n1", failed="a", is_final=True)
    world.apply(a=note(1))
    assert world.rollout.assignment(world.nodes["n1"]).turn.repeated == {"a"}
    world.report("n1")
    assert world.state == "complete"
    world.apply(a=note(2, ONE_BY_ONE))
    world.report("n1")
    world.report("n2", failed="a", is_final=True)
    world.apply(a=note(3, ONE_BY_ONE))
    assert world.values("a") == [2, 3, 1], "the node that failed goes first"
    world.apply(a=note(1))
    assert (world.active(), world.values("a")) == (["n1", "n2"], [1, 1, 1])


def test_a_renamed_declaration_stays_enforced_and_a_removed_one_does_not() -> None:
    world = World(a=note(1, key="k"), gone=note(1, key="g"))
    world.apply(b=note(1, key="k"), gone=note(1, key="g"))
    assert world.state == "complete"
    world.apply(c=note(2, key="k"))
    assert (world.values("c"), world.values("b"), world.values("gone")) == ([2, 1, 1], [None] * 3, [None] * 3)


def test_a_retry_begins_on_the_stuck_node_if_at_once_limits_the_turns() -> None:
    """That node keeps applying the proved change, so a turn of another would exceed the limit."""
    world = World()
    world.apply(a=note(1, ONE_BY_ONE))
    world.report("n1")
    world.report("n2", failed="a")
    world.advance(STUCK_AFTER_SECONDS)
    assert world.state == "stuck"
    world.retry()
    assert (world.active(), world.values("a")) == (["n2"], [1, 1, None])


def test_a_further_apply_begins_on_the_node_that_is_applying_if_at_once_limits_the_turns() -> None:
    world = World()
    world.apply(a=note(1, ONE_BY_ONE))
    world.report("n1")
    world.apply(a=note(1, ONE_BY_ONE), b=note(1))
    assert world.active() == ["n2"]


def test_a_node_that_fails_at_a_proved_change_does_not_hold_the_next_apply_up() -> None:
    world = World(a=note(1))
    world.set_online("n1", False)
    world.apply(a=note(2))
    world.set_online("n1", True)
    world.report("n2")
    world.report("n1", failed="a")
    world.apply(a=note(2), b=note(1))
    assert (world.active(), world.values("a")) == (["n2"], [2, 2, 2])


@pytest.mark.parametrize("value", [2, 3])
def test_a_node_has_a_version_that_it_gave_up_only_in_its_turn(value: int) -> None:
    world = World(a=note(2, ONE_BY_ONE))
    world.nodes["n1"] = world.nodes["n1"]._replace(given_up={"a": "500"})
    world.apply(a=note(value, ONE_BY_ONE))
    world.nodes["n1"] = world.nodes["n1"]._replace(given_up={})
    for name in ("n2", "n3") if value == 3 else ():
        assert world.values("a")[0] is None
        world.report(name)
    assert (world.active(), world.values("a")) == (["n1"], [value] * 3)
    world.report("n1", failed="a", is_final=True)
    assert (world.state, world.values("a")) == ("halted", [None, value, value])


@pytest.mark.parametrize("policy", [GUARDED, None], ids=["halted", "stuck"])
def test_a_failure_holds_up_another_owner_only_until_it_is_parked(policy: RolloutPolicy | None) -> None:
    world = World(a=note(1), b=note(1))
    nodes = list(world.nodes.values())
    wanted = {"a": note(-1, policy), "b": note(2)}
    world.rollout = successor(world.rollout, wanted, nodes, Progress("r"), owners={"a": "web", "b": "db"})
    world.report("n1", failed="a", is_final=policy is not None)
    world.advance(STUCK_AFTER_SECONDS)
    assert [name for name in wanted if is_held_up(world.rollout, name)] == ["b"]
    assert needs_continuation(world.rollout, nodes)
    world.rollout = successor(world.rollout, wanted, nodes, Progress("s"), listed=())
    while active := world.active():
        world.report(active[0])
    assert (world.state, world.values("a"), world.values("b")) == ("halted", [1] * 3, [2] * 3)
    assert not needs_continuation(world.rollout, nodes)


def probed(definition: dict) -> dict:
    return {"fingerprint": msgspec.convert(definition, Definition).fingerprint}


def running_on(owner: str, requires: str = "nginx", unmet_on: str = "") -> list[Service]:
    """Return a failover service that has an address, and requires a unit that runs on every node."""
    name = f"needs-{requires}"
    definition = {"resources": [{"class": "Address", "key": name}], "requires": [{"class": "Service", "key": requires}]}
    entries = {SERVICES + name: definition, STATES + name: {"owner": owner, "active": True}}
    for node in ("n1", "n2", "n3"):
        status = {"phase": "running" if node == owner else "stopped", "unmet": "it is down" if node == unmet_on else ""}
        entries[MEMBERS + node] = {"services": {name: status | probed(definition)}}
    return read_services(entries)


def web_service(
    failed_on: str, standby: str = "", may_retry: bool = False, leaving: str = "", **state: object
) -> list[Service]:
    """Return a failover service that starts nginx, and that has failed on some nodes."""
    entries = {
        SERVICES + "web": {"resources": [{"class": "Service", "key": "nginx"}]},
        STATES + "web": {"proven": ["Service nginx"], "token": 7, **state},
        STANDBY + standby: {},
    }
    for node in ("n1", "n2", "n3"):
        phase = "running" if node == state.get("owner") else "stopped"
        status = {"phase": phase, "failed": "it exited" if node in failed_on else "", "retry": may_retry}
        entries[MEMBERS + node] = {
            "services": {"web": status | probed(entries[SERVICES + "web"])},
            "leaving": node in leaving,
        }
    return read_services(entries)


def test_failures_from_before_a_clear_do_not_count() -> None:
    assert web_service("n1 n2 n3")[0].state == "failed"
    (cleared,) = web_service("n1 n2 n3", epoch=1)
    assert (cleared.state, cleared.failures) == ("vacant", {})


def test_a_node_that_is_leaving_is_not_expected_to_start_a_service() -> None:
    assert web_service("n1 n2")[0].state == "vacant"
    assert web_service("n1 n2", leaving="n3")[0].state == "failed"


@pytest.mark.parametrize(("failed_before", "expected"), [("", 1), ("n3", 1), ("n1 n2 n3", -1)])
def test_a_change_to_a_stopped_service_goes_back_unless_that_had_failed_everywhere(
    failed_before: str, expected: int
) -> None:
    world = World(a=site(1))
    world.services = web_service(failed_before, stopped=True)
    world.apply(a=site(-1))
    for node in world.active():
        world.report(node, absent=("a",))
    assert world.values("a") == [-1] * 3
    world.services = web_service("n1 n2 n3")
    world.advance()
    assert world.values("a") == [expected] * 3


def keyed_site(value: int) -> Declaration:
    """Return a site that is recognised under another name."""
    return msgspec.structs.replace(site(value), values={"Key": "site", "Value": value})


def apply_unchecked(world: World, **wanted: Declaration) -> None:
    world.apply(**wanted)
    for node in world.active():
        world.report(node, absent=tuple(wanted))
    assert world.state == "waiting"


@pytest.mark.parametrize("proven", [[], ["Service nginx"]], ids=["new service", "old service"])
@pytest.mark.parametrize("edits", [[-1], [-1, -2]])
@pytest.mark.parametrize("name", ["a", "renamed"])
def test_a_failed_start_goes_back_to_a_first_version_that_was_never_checked(
    proven: list[str], edits: list[int], name: str
) -> None:
    world = World()
    world.services = web_service("", stopped=True, proven=proven)
    apply_unchecked(world, a=keyed_site(1))
    for value in edits:
        apply_unchecked(world, **{name: keyed_site(value)})
    world.services = web_service("n1 n2 n3", proven=proven)
    world.advance()
    assert (world.state, world.values(name)) == ("halted", [1] * 3)


@pytest.mark.parametrize(("failed_before", "expected"), [("", 1), ("n1 n2 n3", 2)])
def test_a_failed_start_goes_back_to_the_checked_version_unless_that_has_failed_since(
    failed_before: str, expected: int
) -> None:
    world = World(a=site(1))
    world.services = web_service(failed_before, stopped=True)
    apply_unchecked(world, a=site(2))
    world.services = web_service("", stopped=True)
    apply_unchecked(world, a=site(-1))
    world.services = web_service("n1 n2 n3")
    world.advance()
    assert (world.state, world.values("a")) == ("halted", [expected] * 3)


@pytest.mark.parametrize("may_retry", [False, True])
def test_the_correction_of_a_first_version_is_not_blamed_for_its_failures(may_retry: bool) -> None:
    world = World()
    world.services = web_service("", proven=[])
    apply_unchecked(world, a=site(-1))
    world.services = web_service("n1 n2 n3", may_retry=may_retry, proven=[])
    apply_unchecked(world, a=site(1))
    world.services = web_service("n1 n2 n3", proven=[])
    world.advance()
    assert (world.state, world.values("a")) == ("waiting", [1] * 3)


def test_failures_that_a_good_run_has_followed_neither_blame_a_change_nor_keep_it_from_going_back() -> None:
    world = World(a=site(1))
    world.services = web_service("n1 n2 n3", may_retry=True, stopped=True)
    world.apply(a=site(-1))
    for node in world.active():
        world.report(node, absent=("a",))
    world.services = web_service("n1 n2 n3", may_retry=True)
    world.advance()
    assert (world.state, world.values("a")) == ("waiting", [-1] * 3)
    world.services = web_service("n1 n2 n3", may_retry=True, failure="it failed")
    world.advance()
    assert (world.state, world.values("a")) == ("halted", [1] * 3)


def test_old_failures_of_the_other_nodes_do_not_spread_a_change_whose_checker_goes_on_standby() -> None:
    world = World(a=site(1))
    world.services = web_service("n2 n3", owner="n1", active=True)
    world.apply(a=site(-1))
    world.services = web_service("n2 n3", standby="n1")
    world.report("n1", absent=("a",))
    for node in world.active():
        world.report(node, absent=("a",))
    assert (world.state, world.values("a")) == ("halted", [1] * 3)


def site(value: int, rollout: RolloutPolicy | None = GUARDED) -> Declaration:
    return note(value, rollout, on_change=(Trigger(cls="Service", key="nginx.service", action="Reload"),))


@pytest.mark.parametrize(
    ("services", "expected"),
    [
        (running_on("n1"), ["n2", "n3", "n1"]),
        (running_on("n1", "postfix"), ["n2", "n3", "n1"]),
        (running_on("n1") + running_on("n2", "postfix"), ["n3", "n2", "n1"]),
        (running_on("n1", unmet_on="n2"), ["n3", "n2", "n1"]),
    ],
)
def test_idle_nodes_go_first_and_the_one_whose_service_relies_on_the_change_goes_last(
    services: list[Service], expected: list[str]
) -> None:
    world, order = World(), []
    world.services = services
    world.apply(a=site(1, ONE_BY_ONE))
    while active := world.active():
        order += active
        world.report(active[0])
    assert (order, world.state) == (expected, "complete")


@pytest.mark.parametrize(("at_once", "expected"), [(None, ["n2"]), (2, ["n2"]), ("all", ["n1", "n2"])])
def test_the_node_with_the_service_awaits_the_proof_unless_all_go_at_once(
    at_once: int | None, expected: list[str]
) -> None:
    world = World(2)
    world.services = running_on("n1")
    world.apply(a=site(1, RolloutPolicy(at_once=at_once)))
    assert world.active() == expected


def test_the_node_with_the_service_goes_first_if_no_other_can_prove_the_change() -> None:
    world = World()
    world.services = running_on("n1")
    world.set_online("n3", False)
    world.apply(a=site(1))
    world.report("n2", absent=("a",))
    assert world.active() == ["n1"]


@pytest.mark.parametrize(
    ("declare", "first"),
    [(site, "n2"), (partial(site, rollout=None), "n2"), (partial(note, rollout=None), "n1")],
    ids=["rollout", "on_change", "no policy"],
)
def test_a_correction_begins_on_the_failed_node_with_the_service_only_if_that_has_not_gone_back(
    declare, first: str
) -> None:
    world = World(a=declare(1))
    world.apply(a=declare(2))
    world.report("n1", failed="a", is_final=declare(2).policy is not None)
    world.services = running_on("n1")
    world.apply(a=declare(3))
    assert world.active() == [first]


def random_steps(world: World, rng: random.Random) -> Iterator[None]:
    versions = [dict(world.rollout.wanted)]
    for serial in range(10, 70):
        action, name = rng.random(), rng.choice(list(world.nodes))
        if action < 0.15:
            wanted = dict(world.rollout.wanted)
            for changed in rng.sample("abc", rng.randint(1, 2)):
                nodes = tuple(sorted(rng.sample(list(world.nodes), 2))) if rng.random() < 0.2 else ()
                policy = rng.choice([None, GUARDED, ONE_BY_ONE])
                wanted[changed] = note(serial * rng.choice([1, 1, -1]), policy, nodes=nodes)
            wanted.pop(rng.choice("abcdefghij"), None)
            versions.append(wanted)
            world.apply(**wanted)
        elif action < 0.22:
            world.apply(**rng.choice(versions[-3:]))
        elif action < 0.37:
            world.set_online(name, not world.nodes[name].is_online or rng.random() < 0.4)
        elif action < 0.40:
            world.nodes[name] = Node(f"new{serial}", name)
            world.advance()
        elif action < 0.44:
            world.advance(MAX_SILENCE_SECONDS)
        elif active := world.active():
            take_turn(world, rng.choice(active), rng)
        yield


def take_turn(world: World, name: str, rng: random.Random) -> None:
    declarations, turn, *_ = world.rollout.assignment(world.nodes[name])
    assert turn is not None
    failed = [each for each in sorted(turn.names) if declarations[each].values["Value"] < 0 or rng.random() < 0.05]
    if failed:
        world.report(name, failed=failed[0], is_final=declarations[failed[0]].rollout is not None)
    else:
        world.report(name)


@pytest.mark.slow
@pytest.mark.parametrize("block", random_seeds(1))
def test_a_bad_change_is_on_one_node_at_most_and_a_good_one_reaches_all(block: int) -> None:
    for seed in range(block * 30, block * 30 + 30):
        rng, world = random.Random(seed), World(4, a=note(1), b=note(2))
        succeeded: dict[str, tuple[Declaration | None, set[str]]] = {name: (None, set()) for name in "abc"}
        for _ in random_steps(world, rng):
            for name in "abc":
                values, wanted = world.values(name), world.rollout.wanted.get(name)
                bad = [node for node, value in zip(world.nodes, values, strict=True) if (value or 0) < 0]
                assert len(bad) <= 1 and set(bad) <= set(world.active()), seed
                if wanted != succeeded[name][0]:
                    succeeded[name] = wanted, set()
                for node, value in zip(world.nodes.values(), values, strict=True):
                    record = world.rollout.progress.turns.get(node.id)
                    if record and record.state == "done":
                        succeeded[name][1].add(node.id)
                    if wanted is None or not wanted.concerns(node.name):
                        assert value is None, seed
                    elif node.id in succeeded[name][1]:
                        assert value == wanted.values["Value"], f"seed {seed}: {node.name} lost {name}"
        world.apply(a=note(98), b=note(99, ONE_BY_ONE))
        for name in world.nodes:
            world.set_online(name, True)
        while active := world.active():
            world.report(active[0])
        assert (world.state, world.values("a"), world.values("b")) == ("complete", [98] * 4, [99] * 4), seed


def test_a_service_relies_on_a_declaration_whose_key_is_given_per_node() -> None:
    service = Service("shop", "running", frozenset(), watched=frozenset({("Note", "desk")}))
    assert services_relying_on(note(1, per_node={"n1": {"Key": "desk"}}), [service]) == [service]
    assert services_relying_on(note(1, per_node={"n1": {"Key": "door"}}), [service]) == []
