"""`make long-test SUITE=ha`: seeded faults against PostgreSQL under failover, one test for each round.

A round injects one fault from `support/ha/`, waits until the client is served again, and undoes the fault. Its only
repair is `failover clear`, because the rounds come faster than recorded failures expire. The suite `extended` plants a
violation of each rule, to show that the checker notices it.

`SERIES=` and `FAULTS=` select rounds by name. A series with `+fence` has the fence device `fence_dummy`.

- `agent`, `agent+fence` and `su` run PostgreSQL through `ocf:heartbeat:pgsql`, the last in a login session.
- `unit` and `unit+fence` run it as a systemd unit, with a query as a check.
- `group+fence` runs it with a mount, an address and nginx, beside three other services.
- `replicated` and `replicated+fence` have three copies, and `witness` has two copies and a witness.

Each pytest worker keeps one cluster from round to round, and builds a new one after a failure. The logs of a failed
round are kept in `.venv/ha-logs`.

`CASES=` runs the files `*_cases.py` instead. Some need Debian's `pgbackrest` or `haproxy`, and the major upgrade needs
a second version of PostgreSQL, whose programs are in the directory `COVEY_TEST_POSTGRESQL`.
"""

import math
import os
from collections.abc import Callable, Iterator

import pytest
from support.ha import faults, replicated_faults
from support.ha.cache import ClusterCache
from support.ha.cluster import AGENT, AGENT_WITH_SU, UNIT, DatabaseCluster, Variant
from support.ha.faults import Fault, Round, draw_faults, run_round
from support.ha.group import GROUP, GROUP_WEIGHTS, GroupCluster, GroupRound
from support.ha.power import FENCE_DUMMY
from support.ha.replicated import REPLICATED, WITNESS, ReplicatedCluster
from support.ha.replicated_faults import ReplicatedRound

pytestmark = pytest.mark.long

ROUNDS = int(os.environ.get("COVEY_HA_ROUNDS", "100"))
SEED = os.environ.get("COVEY_HA_SEED", "0")
SELECTED_SERIES = os.environ.get("COVEY_HA_SERIES", "").split()
SELECTED_FAULTS = os.environ.get("COVEY_HA_FAULTS", "").split()


SERIES = (
    (AGENT, False, faults.WEIGHTS),
    (UNIT, False, faults.WEIGHTS),
    (AGENT, True, faults.AGENT_FENCING_WEIGHTS),
    (UNIT, True, faults.UNIT_FENCING_WEIGHTS),
    (AGENT_WITH_SU, False, faults.KILL_WEIGHTS),
    (GROUP, True, GROUP_WEIGHTS),
    (REPLICATED, False, replicated_faults.WEIGHTS),
    (WITNESS, False, replicated_faults.WITNESS_WEIGHTS),
    (REPLICATED, True, replicated_faults.FENCING_WEIGHTS),
)
"""The variant, whether it has fencing, and the faults. The weights are the counts for 100 `ROUNDS`."""

ROUND_TYPES = {GROUP: GroupRound, REPLICATED: ReplicatedRound, WITNESS: ReplicatedRound}


def plan_rounds() -> Iterator[object]:
    for variant, fencing, weights in SERIES:
        series = f"{variant.name}+fence" if fencing else variant.name
        rounds = math.ceil(ROUNDS * sum(weights.values()) / 100)
        if SELECTED_FAULTS:
            weights = {fault: 1 for fault in weights if fault.__name__ in SELECTED_FAULTS}
            rounds = ROUNDS
        if not weights or (SELECTED_SERIES and series not in SELECTED_SERIES):
            continue
        for number, fault in enumerate(draw_faults(weights, rounds, f"{SEED} {series}"), 1):
            yield pytest.param(variant, fencing, fault, id=f"{series}-{number:03}-{fault.__name__}")


def create_cluster(variant: Variant, fencing: bool) -> DatabaseCluster:
    if variant is GROUP:
        return GroupCluster()
    if variant in (REPLICATED, WITNESS):
        return ReplicatedCluster(variant, fencing)
    return DatabaseCluster(variant, fencing)


@pytest.mark.parametrize(("variant", "fencing", "fault"), list(plan_rounds()))
def test_round(
    clusters: ClusterCache,
    variant: Variant,
    fencing: bool,
    fault: Fault,
    request: pytest.FixtureRequest,
    record_property: Callable[[str, object], None],
) -> None:
    assert not fencing or FENCE_DUMMY.exists(), "needs the Debian package fence-agents"
    name = request.node.callspec.id
    record_property("round", name)
    round_type = ROUND_TYPES.get(variant, Round)
    with clusters.use((variant, fencing), lambda: create_cluster(variant, fencing), name) as cluster:
        result = run_round(cluster, fault, f"{SEED} {name}", round_type)
    record_property("outage", result.outage)
    record_property("sample_gap", result.sample_gap)
