"""Long suite `actor`: examples/controller-roles and a real PostgreSQL through seeded faults, one test for each round.

Each round applies new values, some of which fail their check. It fails if:

- the database's log has a change from a node that did not hold the actor's lock, which is sampled four times a second;
- a declared database has lost a row;
- the rollout has neither completed with the new values nor halted with the previous ones;
- the next actor's first statement comes more than 15 s after the fault.

The rounds share one cluster, and build a new one after a failure, whose logs are kept in `.venv/actor-logs`.
"""

import os
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing

import pytest
from support.actors.rounds import MAX_TAKEOVER_SECONDS, WEIGHTS, Fault, Round
from support.actors.site import Site
from support.ha.cache import ClusterCache
from support.ha.faults import draw_faults
from support.postgresql import needs_postgresql
from support.waiting import block_until

pytestmark = [pytest.mark.long, pytest.mark.cluster, needs_postgresql]

ROUNDS = int(os.environ.get("COVEY_ACTOR_ROUNDS", "100"))
SEED = os.environ.get("COVEY_ACTOR_SEED", "0")
SELECTED_FAULTS = os.environ.get("COVEY_ACTOR_FAULTS", "").split()


def plan_rounds() -> Iterator[object]:
    weights = {fault: 1 for fault in WEIGHTS if fault.__name__ in SELECTED_FAULTS} if SELECTED_FAULTS else WEIGHTS
    assert weights, f"there is no fault {SELECTED_FAULTS[0]}"
    for number, fault in enumerate(draw_faults(weights, ROUNDS, SEED), 1):
        yield pytest.param(fault, id=f"{number:03}-{fault.__name__}")


@pytest.fixture(scope="class")
def sites() -> Iterator[ClusterCache]:
    cache = ClusterCache()
    yield cache
    cache.discard()


class TestRounds:
    @pytest.mark.parametrize("fault", list(plan_rounds()))
    def test_round(
        self, sites: ClusterCache, fault: Fault, request: pytest.FixtureRequest, capsys: pytest.CaptureFixture[str]
    ) -> None:
        name = request.node.callspec.id
        with sites.use("roles", Site, name) as site:
            round = Round(site, f"{SEED} {name}")
            round.run(fault)
        takeover = "" if round.takeover_seconds is None else f"takeover in {round.takeover_seconds:.1f} s, "
        with capsys.disabled():
            changes = f"{site.judged_changes} changes so far, {site.doubtful_changes} of them beside a takeover"
            print(f"({takeover}{round.outcome}; {changes})", end=" ")
        assert (round.takeover_seconds or 0.0) <= MAX_TAKEOVER_SECONDS


def count_calls(nodes: int) -> dict[str, Counter[str]]:
    """Count the calls of an apply, and those of the minute from its last discovery to the next one."""

    def discoveries(since: float) -> list[float]:
        return [statement.time for statement in site.statements(since) if statement.call == "discoveries"]

    def count(since: float, until: float, calls: tuple[str, ...]) -> Counter[str]:
        return Counter(each.call for each in site.statements() if since < each.time <= until and each.call in calls)

    with closing(Site(nodes, isolation="inline")) as site:
        site.start_nodes()
        began_at = time.time()
        site.declare()
        applied_at = discoveries(began_at)[-1]
        ended_at = block_until(lambda: discoveries(applied_at + 50), "a periodic discovery")[0]
        assert len({statement.node for statement in site.statements()}) == 1
        return {
            "apply": count(began_at, applied_at, ("changes", "discoveries")),  # A poll may or may not fall into it.
            "minute": count(applied_at, ended_at, ("changes", "discoveries", "reads")),
        }


def test_the_database_gets_as_many_calls_from_12_nodes_as_from_one(capsys: pytest.CaptureFixture[str]) -> None:
    from_one = count_calls(1)
    assert count_calls(12) == from_one
    with capsys.disabled():
        print({period: dict(calls) for period, calls in from_one.items()}, end=" ")
