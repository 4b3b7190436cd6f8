"""What an app's decorators accept, and when schedules are due."""

from datetime import datetime, timedelta
from typing import Any
from unittest.mock import Mock, call
from zoneinfo import ZoneInfo

import covey
import pytest
from covey.apps.jobs import RETRY_SECONDS, attempts_within
from covey.apps.schedule import make_schedule


def handler(body: int) -> None: ...


def test_decorators_return_the_function() -> None:
    app = covey.App("a")
    for decorate in (app.method, app.event("t"), app.event("t", queue="q"), app.job("r", every=1)):
        assert decorate(handler) is handler


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"cron": "61 * * * *"}, "invalid cron"),
        ({"cron": "0 0 31 2 *"}, "invalid cron"),
        ({"cron": "* * * * *", "every": 1}, "either"),
        ({"cron": "* * * * *", "timezone": "Mars/Base"}, "unknown time zone"),
        ({"cron": "* * * * *", "timezone": 1}, "unknown time zone"),
        ({"every": 1, "timezone": "UTC"}, "needs `cron`"),
        ({"cron": "* * * * * *"}, "five fields"),
        ({"cron": "@reboot"}, "five fields"),
        ({"cron": 5}, "five fields"),
        ({"timeout": "soon"}, "not a duration"),
        ({"every": 0}, "at least"),
        ({"every": float("nan")}, "at least"),
        ({"every": "soon"}, "not a duration"),
        ({"concurency": 2}, "unknown option"),
    ],
)
def test_invalid_options_are_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(covey.UsageError, match=message):
        covey.App("a").job("q", **options)(handler)


def test_conflicting_handlers_are_refused() -> None:
    app = covey.App("a")
    app.method(handler)
    app.job("q")(handler)
    app.event("order.*", queue="q", concurrency=2)(handler)
    conflicts = [
        app.method,
        app.job("q"),
        app.event("order.placed", queue="q"),
        app.event("*", queue="q"),
        app.event("other", queue="q", concurrency=3),
        app.job,
        app.event,
    ]
    for decorate in conflicts:
        with pytest.raises(covey.UsageError):
            decorate(handler)


@pytest.mark.parametrize(
    "function",
    [
        lambda **keywords: None,
        lambda bus, **keywords: None,
        lambda *, body: None,
        lambda bus, *arguments: None,
        lambda bus, body, /: None,
        lambda body, job, event, /: None,
    ],
)
def test_a_handler_that_cannot_take_its_arguments_is_refused_at_once(function: Any) -> None:
    app = covey.App("a")
    for decorate in (app.event("t"), app.event("t", queue="q"), app.job("r")):
        with pytest.raises(covey.UsageError, match=r"the parameter `\w+` of .* cannot"):
            decorate(function)


def test_unusual_handlers_that_work_are_accepted() -> None:
    def only_context(*, job: covey.RunningJob, **keywords: Any) -> None: ...

    def unresolved(job: DefinedLater) -> None: ...  # noqa: F821

    for function in (only_context, unresolved, lambda *arguments, bus: None, lambda job, /, bus, **keywords: None):
        covey.App("a").job("q")(function)
    covey.App("a").job("q", every=1)(lambda **keywords: None)


def test_put_checks_the_body_and_its_queue() -> None:
    class Mailer:
        def send(self, text: str) -> None: ...

    app = covey.App("a")
    bus = Mock()
    send = app.job("mail")(Mailer().send)
    tick = app.job("ticks", every=1)(lambda job: None)
    ambiguous = app.job("a")(app.job("b")(lambda body: None))
    send.put(bus, "text", delay=1)
    tick.put(bus)
    for put, arguments, error, message in [
        (send.put, (bus, 1), covey.BadArguments, "Expected `str`"),
        (send.put, (bus,), covey.BadArguments, "Expected `str`"),
        (send.put, ("text",), covey.UsageError, "expected a connection"),
        (tick.put, (bus, 1), covey.BadArguments, "takes no body"),
        (ambiguous.put, (bus, 1), covey.UsageError, "several queues"),
    ]:
        with pytest.raises(error, match=message):
            put(*arguments)
    assert bus.queue.mock_calls == [call("mail"), call().put("text", delay=1), call("ticks"), call().put(None)]


@pytest.mark.parametrize("option", ["latest", "retained"])
def test_a_queue_has_no_options_of_plain_events(option: str) -> None:
    with pytest.raises(covey.UsageError, match="for plain events"):
        covey.App("a").event("t", queue="q", **{option: True})


@pytest.mark.parametrize("options", [{"retained": True}, {"queue": "q"}])
def test_an_event_handler_needs_no_node(options: dict[str, Any]) -> None:
    with pytest.raises(covey.UsageError, match="no option `node`") as raised:
        covey.App("a").event("t", node="all", **options)
    assert "gets the events of all nodes" in raised.value.hint


@pytest.mark.parametrize("option", ["lastest", "concurrency"])
def test_another_option_without_a_queue_is_refused_with_the_valid_ones(option: str) -> None:
    with pytest.raises(covey.UsageError, match=f"no option `{option}`") as raised:
        covey.App("a").event("t", **{option: 1})
    assert "`latest`" in raised.value.hint and "`queue`" in raised.value.hint


def test_a_method_takes_no_name() -> None:
    with pytest.raises(covey.UsageError, match="expected a function"):
        covey.App("a").method("name")


def slots(start: str, count: int, cron: str | None = None, every: Any = None) -> list[str]:
    """Return the slots after `start`, as days and times in the UTC offset of `start`."""
    schedule = make_schedule(cron, cron and "Europe/Berlin", every)
    assert schedule
    first = datetime.fromisoformat(start)
    times = [first.timestamp()]
    for _ in range(count):
        times.append(schedule.slot_after(times[-1]))
    return [datetime.fromtimestamp(time, first.tzinfo).strftime("%d %H:%M") for time in times[1:]]


def test_a_fixed_time_runs_once_when_summer_time_begins_and_ends() -> None:
    assert slots("2027-03-27T12:00Z", 2, "30 2 * * *") == ["28 01:00", "29 00:30"]
    assert slots("2027-10-30T12:00Z", 2, "30 2 * * *") == ["31 00:30", "01 01:30"]
    assert slots("2027-10-31T01:10Z", 1, "30 2 * * *") == ["01 01:30"]
    assert slots("2027-10-30T23:30Z", 3, "0 * * * *") == ["31 00:00", "31 01:00", "31 02:00"]


@pytest.mark.parametrize("every", [300, "5m", timedelta(minutes=5)])
def test_the_slots_of_an_interval_do_not_depend_on_the_start(every: Any) -> None:
    assert slots("2027-01-01T10:03:07Z", 2, every=every) == ["01 10:05", "01 10:10"]


def test_cron_takes_names() -> None:
    assert slots("2027-01-01T10:00Z", 2, "@daily") == ["01 23:00", "02 23:00"]


@pytest.mark.parametrize(("cron", "every", "latest"), [("@daily", None, 86_400_000), (None, 0.5, 86_405_000)])
def test_the_latest_slot_of_a_long_outage_is_found(cron: str | None, every: float | None, latest: float) -> None:
    schedule = make_schedule(cron, None, every)
    assert schedule
    assert schedule.latest_slot(0, 86_405_000.2) == latest
    assert schedule.latest_slot(latest, 86_405_000.2) == latest


def test_default_attempts_last_about_a_day() -> None:
    seconds = sum(covey.backoff(1, 600, retry) for retry in range(attempts_within(RETRY_SECONDS) - 1))
    assert 0.99 * RETRY_SECONDS < seconds <= RETRY_SECONDS


def test_a_time_zone_can_be_a_zone_info() -> None:
    schedule = make_schedule("0 9 * * *", ZoneInfo("Asia/Kolkata"), None)
    assert schedule.slot_after(0) == 3.5 * 3600


@pytest.mark.slow
def test_a_daily_job_in_a_pytz_zone_runs_once_when_summer_time_ends() -> None:
    import pytz

    schedule = make_schedule("30 2 * * *", pytz.timezone("Europe/Berlin"), None)
    first = schedule.slot_after(datetime.fromisoformat("2027-10-30T12:00Z").timestamp())
    assert first == datetime.fromisoformat("2027-10-31T00:30Z").timestamp()
    assert schedule.slot_after(first) - first == 25 * 3600
