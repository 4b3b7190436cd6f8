"""The caller of each scenario. `python -m support.celery_parity.scenarios SCENARIO POOL` writes `report.json`.

For an outage, it prints a line and waits. The test then releases the tasks while the server is unavailable.
"""

import datetime
import decimal
import json
import sys
from contextlib import suppress
from pathlib import Path

import covey
import psutil
from celery import chord, group
from kombu.exceptions import EncodeError

from support.celery_parity import application as tasks
from support.celery_parity.application import NOT_UTF_8, RELEASE, app, echo, errback, fail, hold, read_calls
from support.celery_parity.trial import Trial
from support.waiting import block_until

VALUES = {
    "plain": {"text": "Grüße 😀\0", "numbers": [0, -(2**63), 2**63, 0.1], "others": [None, True, {}, (1, 2)]},
    "large": "x" * 200_000,
    "bytes": b"\x00\xff",
    "infinity": float("inf"),
    "huge-integer": 2**80,
    "datetime": datetime.datetime(2020, 2, 29, 12, tzinfo=datetime.UTC),
    "decimal": decimal.Decimal("1.10"),
    "not-utf-8": NOT_UTF_8,
}


def send(trial, signatures):
    """Send each signature, and return the results by name. If the serializer refuses one, note that instead."""
    results = {}
    for name, signature in signatures.items():
        try:
            results[name] = signature.delay()
        except EncodeError as error:
            trial.note(name, "delay", error)
    return results


def name_all(trial, signatures):
    return {name: trial.named(name, signature) for name, signature in signatures.items()}


def make_tasks(trial):
    signatures = {f"value-{name}": echo.s(value) for name, value in VALUES.items()}
    signatures |= {
        "failure": fail.s("no").on_error(errback.s()),
        "retried": tasks.flaky.s(2),
        "retried-in-vain": tasks.flaky.s(3),
        "countdown": echo.s(1).set(countdown=1),
        "expired": echo.s(1).set(expires=datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)),
        "compressed": echo.s("x" * 1000).set(compression="zlib"),
        "header": tasks.read_header.s().set(headers={"custom": {"nested": [1, "ü"]}}),
        "not-utf-8-header": tasks.read_header.s().set(headers={"custom": NOT_UTF_8}),
        "not-utf-8-result": tasks.file_name.s(),
        "not-utf-8-error": fail.s(NOT_UTF_8),
        "unserializable": tasks.unserializable.s(),
        "rejected": tasks.reject.s(requeue=False),
    }
    if app.conf.task_acks_late:
        signatures["requeued"] = tasks.reject.s(requeue=True)
    if trial.stores_results:  # With `rpc://`, Celery sends no reply for these.
        signatures["replaced"] = tasks.replace.s(1)
        signatures["unregistered"] = app.signature("unregistered")
    if trial.pool == "prefork":
        signatures["soft-time-limit"] = tasks.sleep.s(60).set(soft_time_limit=1)
        signatures["hard-time-limit"] = tasks.sleep.s(60).set(time_limit=1)
        signatures["crash"] = tasks.crash.s()
    return name_all(trial, signatures)


def make_workflows(trial):
    named = trial.named
    workflows = {
        "chain": named("chain-1", echo.s(1)) | named("chain-2", echo.s()),
        "broken-chain": named("broken-chain-1", fail.s("no")) | named("broken-chain-2", echo.s()),
        "group": group(named(f"group-{number}", echo.s(number)) for number in range(3)),
        "broken-group": group(named("broken-group-1", echo.s(1)), named("broken-group-2", fail.s("no"))),
    }
    if trial.stores_results:
        inner = chord([named("inner-1", echo.s(1)), named("inner-2", tasks.flaky.s(1))], named("inner-body", echo.s()))
        workflows |= {
            "chord": chord([named("part-1", echo.s(1)), named("part-2", echo.s(2))], named("body", echo.s())),
            "nested-chord": chord([inner, named("outer-2", echo.s(3))], named("outer-body", echo.s())),
            "broken-chord": chord(
                [named("good-part", echo.s(1)), named("bad-part", fail.s("no"))],
                named("broken-body", echo.s()).on_error(errback.s()),
            ),
        }
    return workflows


def run_without_faults(trial):
    with trial.worker():
        held = trial.named("held", hold.s(1)).delay()
        block_until(lambda: held.state == "HOLDING", "the task's own state")
        trial.note("held", "progress", held.info)
        RELEASE.touch()
        # On Redis, a poll of `rpc://` may requeue the earlier state behind the result, which is then lost.
        block_until(lambda: trial.monitor.has_seen("held", "task-succeeded"), "the task's end")
        block_until(held.ready, "the result, by polling")
        trial.get({"held": held})

        app.control.revoke("revoked", reply=True, limit=1, timeout=30)
        revoked = trial.named("revoked", echo.s(1)).delay()
        trial.named("ignored", tasks.ignore.s()).delay()
        trial.named("without-result", echo.s(1).set(ignore_result=True)).delay()
        trial.get(send(trial, make_tasks(trial) | make_workflows(trial)) | {"revoked": revoked})

        if trial.pool == "prefork":
            terminated = trial.named("terminated", tasks.sleep.s(60)).delay()
            block_until(lambda: trial.monitor.has_seen("terminated", "task-started") and read_calls("terminated"))
            terminated.revoke(terminate=True, signal="SIGKILL")
            trial.get({"terminated": terminated})


def start_held_workflows(trial, **options):
    """Send as many workflows as the pool can run at once, and wait until their first tasks hold."""
    named = trial.named
    workflows = {}
    if trial.stores_results:
        body = named("body", echo.s()).on_error(errback.s())
        workflows["chord"] = lambda: chord([named("chord", hold.s(1))], body)
    workflows["chain"] = lambda: named("chain", hold.s(2)) | named("chain-2", echo.s())
    workflows["task"] = lambda: named("task", hold.s(3, **options)).on_error(errback.s())
    names = list(workflows)[: count_slots(trial)]
    results = {result.id: result for result in (workflows[name]().delay() for name in names)}
    for name in names:
        block_until(lambda name=name: app.AsyncResult(name).state == "HOLDING", f"the start of {name}")
        if trial.pool != "solo":  # This pool's worker sends the event only after the task.
            block_until(lambda name=name: trial.monitor.has_seen(name, "task-started"), f"the event of {name}")
    if not trial.is_on_redis and not app.conf.task_acks_late:
        block_until(lambda: count_begun_jobs() == len(names), "the queue to learn of the starts")
    return results | {"waiting": named("waiting", echo.s(4)).delay()}


def count_slots(trial):
    if trial.pool == "solo":
        return 1
    return 3 if trial.stores_results else 2


def count_begun_jobs():
    with covey.connect_sync() as bus:
        return sum(bool(entry.value.get("is_unrepeatable")) for entry in bus.registry.ls("/queues/states/"))


def kill(processes):
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.kill()


def run_with_a_kill(trial):
    """Kill the whole worker on covey. Redis would not notice that, so there only the processes of its pool die."""
    with trial.worker("prefork" if trial.is_on_redis else trial.pool, count_slots(trial)) as worker:
        results = start_held_workflows(trial)
        children = psutil.Process(worker.pid).children(recursive=True)
        if trial.is_on_redis:
            kill(children)
            RELEASE.touch()
            trial.get(results)
            return
        worker.kill()
        kill(children)
        worker.wait()
    RELEASE.touch()
    with trial.worker():
        trial.get(results)


def run_with_an_outage(trial):
    """The tasks end, and the caller begins to wait for them, while the server is down."""
    with trial.worker(concurrency=count_slots(trial)):
        results = start_held_workflows(trial, retries=1)
        print("ready for the outage", flush=True)
        block_until(RELEASE.exists, "the outage")
        if trial.stores_results:
            trial.get(results)
        else:  # With `rpc://`, `get()` of a chain fails while either server is down, and covey may lose a reply.
            block_until(lambda: read_calls("waiting") and read_calls("chain-2"), "the last tasks to start")
            trial.wait_until_idle()
            trial.get(results, seconds=10)
        trial.wait_until_idle()
        trial.monitor.catch_up()
        trial.monitor.events.clear()  # Both servers lose those that are sent before the monitor has reconnected.
        trial.get({"afterwards": trial.named("afterwards", echo.s(5)).delay()})


SCENARIOS = {"no-fault": run_without_faults, "kill": run_with_a_kill, "outage": run_with_an_outage}

if __name__ == "__main__":
    scenario, pool = sys.argv[1:]
    trial = Trial(pool)
    SCENARIOS[scenario](trial)
    Path("report.json").write_text(json.dumps(trial.report(), indent=1))
