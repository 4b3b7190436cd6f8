"""Long suite `celery-parity`: a Celery application has the same results, states, hooks and events as on Redis.

Each case runs without a fault, and with its own. A test allows only the differences that the manual's limits list.
"""

from itertools import combinations
from typing import NamedTuple

import pytest
from covey.testing import running_cluster
from support.celery_parity.servers import Covey, run_scenario, running_redis

pytestmark = [pytest.mark.long, pytest.mark.cluster]


class Case(NamedTuple):
    serializer: str
    pool: str
    backend: str
    acks: str
    fault: str

    @property
    def settings(self):
        settings = {
            "task_serializer": self.serializer,
            "result_serializer": self.serializer,
            "accept_content": ["json", self.serializer],
            "task_acks_late": self.acks == "late",
            "task_reject_on_worker_lost": self.acks == "late",
            "task_track_started": True,
            "task_send_sent_event": True,
            "worker_send_task_events": True,
            "worker_lost_wait": 1,
        }
        return settings | ({"result_backend": "rpc://"} if self.backend == "rpc" else {})


CASES = [
    Case("json", "prefork", "stored", "early", "kill"),
    Case("json", "threads", "stored", "late", "outage"),
    Case("json", "solo", "rpc", "late", "kill"),
    Case("json", "gevent", "rpc", "early", "outage"),
    Case("pickle", "prefork", "stored", "early", "outage"),
    Case("pickle", "threads", "stored", "late", "kill"),
    Case("pickle", "solo", "rpc", "late", "outage"),
    Case("pickle", "gevent", "rpc", "early", "kill"),
    Case("msgpack", "prefork", "rpc", "late", "kill"),
    Case("msgpack", "threads", "rpc", "early", "outage"),
    Case("msgpack", "solo", "stored", "early", "kill"),
    Case("msgpack", "gevent", "stored", "late", "outage"),
    Case("yaml", "prefork", "rpc", "late", "outage"),
    Case("yaml", "threads", "rpc", "early", "kill"),
    Case("yaml", "solo", "stored", "early", "outage"),
    Case("yaml", "gevent", "stored", "late", "kill"),
]


def test_the_cases_have_every_pair_of_values():
    for first, second in combinations(zip(*CASES, strict=True), 2):
        assert len(set(zip(first, second, strict=True))) == len(set(first)) * len(set(second))


@pytest.fixture
def observe(tmp_path):
    """A function that runs a scenario on Redis and on covey, and returns the observations of each."""

    def observe(case, scenario):
        with running_redis(tmp_path) as redis:
            on_redis = run_scenario(redis, tmp_path / "redis", scenario, case.pool, case.settings)
        assert not list_timeouts(on_redis), "Redis gives nothing to compare with"
        with running_cluster(isolation="inline") as cluster:
            return on_redis, run_scenario(Covey(cluster[1]), tmp_path / "covey", scenario, case.pool, case.settings)

    return observe


def list_timeouts(observations):
    return [subject for subject, facts in observations.items() if "TimeoutError" in facts.get("get", "")]


def assert_same(on_redis, on_covey):
    differences = [
        f"{subject}, {aspect}:\n  Redis: {expected!s:.2000}\n  covey: {found!s:.2000}"
        for subject in on_redis | on_covey
        for aspect in on_redis.get(subject, {}) | on_covey.get(subject, {})
        if (expected := on_redis.get(subject, {}).get(aspect)) != (found := on_covey.get(subject, {}).get(aspect))
    ]
    assert not differences, "\n".join(differences)


def remove_one(observations, beginning):
    observations.remove(next(each for each in observations if each.startswith(beginning)))


@pytest.mark.parametrize("case", CASES, ids="-".join)
def test_tasks_and_workflows_end_as_on_redis(case, observe):
    on_redis, on_covey = observe(case, "no-fault")
    assert_same(on_redis, on_covey)
    assert on_covey["chain"]["get"] == "1"
    assert on_covey["group"]["get"] == "[0, 1, 2]"
    assert len(on_covey["countdown"]["events"]) == 4


@pytest.mark.parametrize("case", [case for case in CASES if case.fault == "kill"], ids="-".join)
def test_a_killed_worker_is_like_killed_pool_processes_on_redis(case, observe):
    on_redis, on_covey = observe(case, "kill")
    for lost in (on_redis[name] for name in ("task", "chain", "chord") if name in on_redis):
        if case.acks == "late":  # The task returns without any worker having seen it fail.
            remove_one(lost["calls"], "Request.on_failure(WorkerLostError)")
            remove_one(lost["events"], "task-rejected")
        if case.pool == "solo":  # This pool's worker would have sent these after the task.
            remove_one(lost["events"], "task-received")
            remove_one(lost["events"], "task-started")
    # The killed worker may have prefetched this task, and then the next one receives it too.
    on_covey["waiting"]["events"] = sorted(set(on_covey["waiting"]["events"]))
    assert_same(on_redis, on_covey)
    assert on_covey["waiting"]["get"] == "4"


@pytest.mark.parametrize("case", [case for case in CASES if case.fault == "outage"], ids="-".join)
def test_an_outage_ends_as_on_redis(case, observe):
    on_redis, on_covey = observe(case, "outage")
    assert on_covey["afterwards"]["get"] == "5"
    if case.backend == "rpc":  # A reply is lost if the worker reconnects before the caller. Its task still has to run.
        for name in list_timeouts(on_covey):
            on_covey[name] |= {aspect: on_redis[name][aspect] for aspect in ("get", "state")}
    assert_same(on_redis, on_covey)
    assert on_covey["waiting"]["calls"] == ["run"]
