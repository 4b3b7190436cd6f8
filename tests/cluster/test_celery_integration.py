"""Long suite `celery`: each of Celery's own integration tests that passes on Redis also passes on covey.

The tests come from the source distribution of the installed Celery, which the suite downloads. Those that Celery
reserves for a Redis backend also run.
"""

import sys
from collections import Counter
from pathlib import Path

import pytest
from celery import VERSION
from covey.testing import running_cluster
from support.celery_suite import upstream

pytestmark = [pytest.mark.long, pytest.mark.cluster]

SHARDS = 8

_REDIS_CHANNEL = "It expects Redis to list a pub/sub channel for the pending result."

NOT_APPLICABLE = {
    "test_task_redis_result_backend::test_asyncresult_forget_cancels_subscription": _REDIS_CHANNEL,
    "test_task_redis_result_backend::test_asyncresult_get_cancels_subscription": _REDIS_CHANNEL,
    "test_chord::test_chord_on_error": "At its end, it reads the chord's parts from a sorted set in Redis.",
    "test_Inspect::test_scheduled": "It expects a delayed task in a worker's memory. covey keeps it in the queue.",
}
"""The tests that fail on covey, with the reason why they do not apply to it."""

if VERSION < (5, 7):
    _ALIAS = "Celery cannot mask the URL with which `upstream.on_covey` keeps the other tests from skipping themselves."
    NOT_APPLICABLE |= {"test_Inspect::test_conf": _ALIAS, "test_Inspect::test_report": _ALIAS}


@pytest.fixture(scope="module")
def archive(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return upstream.download(tmp_path_factory.mktemp("celery"))


@pytest.mark.parametrize("shard", range(SHARDS))
def test_what_passes_on_redis_passes_on_covey(
    shard: int, archive: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    on_redis = upstream.run_shard(archive, tmp_path / "redis", upstream.ON_REDIS, f"{shard}/{SHARDS}")
    with running_cluster() as cluster:
        settings = upstream.on_covey(cluster[1].state)
        on_covey = upstream.run_shard(archive, tmp_path / "covey", settings, f"{shard}/{SHARDS}")
    with capsys.disabled():
        print(f"Redis: {Counter(on_redis.values())}, covey: {Counter(on_covey.values())}", file=sys.stderr)
    print((tmp_path / "covey/log").read_text())

    expected = {test for test, outcome in on_redis.items() if outcome == "passed"}
    assert len(expected) > len(on_redis) / 2, f"Redis gives nothing to compare with: see {tmp_path / 'redis/log'}"
    failed = {test for test in expected if on_covey[test] not in ("passed", "skipped")}
    assert failed == expected & NOT_APPLICABLE.keys()
