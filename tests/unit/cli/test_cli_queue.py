"""`covey queue` against a fake component."""

import json
from typing import Any
from unittest.mock import AsyncMock, Mock

import click
import msgspec
import pytest
from covey.bus.text.trace_ids import short_trace_id
from covey.cli.queue import calls, commands
from covey.cli.root import root
from covey.cli.web.queries import prepare
from covey.components.interfaces.queue import PREFIX, SERVICE, STATES, job_trace_id
from covey.errors import ConnectionLost, JobNotFound, NoQuorum, NoService, QueuesDown, Timeout
from support.nodes.output_schema import check
from support.queue_samples import failed_job, queue_stats, stats
from support.status import registry_keys


@pytest.fixture(autouse=True)
def _component(bus: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(root, "_plugins", {})
    job = failed_job("a", "one\ntwo\x1b[2J")
    bus.responses |= {
        (SERVICE, "stats"): stats(queue_stats("mail")),
        (SERVICE, "jobs"): lambda limit, **_: {"jobs": [job, failed_job("$(b)")][:limit], "total": 2500},
        (SERVICE, "job"): job | {"body": "1\n", "headers": {}, "result": None},
        (SERVICE, "put"): lambda **job: {"id": job["id"], "created": True},
        (SERVICE, "retry"): {"count": 1, "remaining": 0},
        (SERVICE, "remove"): {"count": 1, "remaining": 0},
    }


def sent(bus: Any, method: str) -> list[dict[str, Any]]:
    return [arguments for _, verb, arguments in bus.calls if verb == method]


def in_turn(*responses: Any) -> Any:
    remaining = iter(responses)
    return lambda **_: next(remaining)


@pytest.mark.parametrize(
    "words", [["ls"], ["ls", "mail"], *([verb, "mail", "a"] for verb in ("show", "put", "retry", "rm"))], ids=" ".join
)
def test_json_output_follows_its_schema(covey: Any, words: list[str]) -> None:
    line = ["queue", *words, "-o", "json"]
    result = covey(*line)
    assert result.exit_code == 0, result.output
    check(line, result.stdout)


def test_ls_shows_subscriptions_and_one_command_ends_them(bus: Any, covey: Any) -> None:
    assert "TOPICS" not in covey("queue", "ls").stdout
    bus.responses[SERVICE, "stats"] = stats(queue_stats("mail") | {"topics": ["a.*", "b"]})
    assert covey("queue", "ls").stdout.endswith("a.* b\n")
    bus.responses[SERVICE, "unsubscribe"] = in_turn(["a.*", "b"], [])
    assert (
        covey("queue", "unsubscribe", "mail", "--yes").stdout
        == "unsubscribed mail from a.*\nunsubscribed mail from b\n"
    )
    assert "no such subscription" in covey("queue", "unsubscribe", "mail", "c").stderr


def test_show_has_the_trace_id_of_the_attempts(bus: Any, covey: Any) -> None:
    job = json.loads(covey("queue", "show", "mail", "a", "-o", "json").stdout)["data"]
    assert job["cause"] == job_trace_id("mail", "a")
    assert job["trace"] == short_trace_id(job["cause"])
    assert job["trace"] in covey("queue", "show", "mail", "a").stdout.split()


@pytest.mark.parametrize("output", ["table", "json", "yaml"])
@pytest.mark.parametrize("redacted", [{}, {"redacted": ["<redacted>"]}], ids=["from 0.10.0", "marked"])
def test_show_prints_no_secret(bus: Any, covey: Any, output: str, redacted: dict[str, Any]) -> None:
    bus.responses[SERVICE, "job"] |= {"body": ["hunter2"], "headers": {"covey-has-secrets": "1"}, **redacted}
    shown = covey("queue", "show", "mail", "a", "-o", output).stdout
    assert "<redacted>" in shown
    assert "hunter2" not in shown


def test_show_ends_with_the_traceback(bus: Any, covey: Any) -> None:
    bus.responses[SERVICE, "job"]["error"]["traceback"] = "Traceback:\n  File x\nKeyError: \x1b[2J\n"
    assert covey("queue", "show", "mail", "a").stdout.endswith(
        "\n    Traceback:\n      File x\n    KeyError: \\x1b[2J\n"
    )


@pytest.mark.parametrize("words", [["ls", "mail"], ["show", "mail", "a"]], ids=" ".join)
def test_a_jobs_text_stays_text(bus: Any, covey: Any, words: list[str]) -> None:
    text = "a\x1b[2J\x9b2J\rforged\nforged\u2028forged"
    job = failed_job("a", text)
    job["error"] |= {"code": text, "traceback": text}
    bus.responses[SERVICE, "jobs"] = {"jobs": [job], "total": 1}
    bus.responses[SERVICE, "job"] = job | {"body": text, "headers": {"h": text}, "result": None, "topic": text}
    output = covey("queue", *words).stdout
    assert "forged" in output
    assert all(line.isprintable() and not line.startswith("forged") for line in output.split("\n"))


def test_failing_jobs_are_counted_listed_and_retried(bus: Any, covey: Any) -> None:
    assert "FAILING" not in covey("queue", "ls").stdout
    bus.responses[SERVICE, "stats"] = stats(queue_stats("mail") | {"failing": 7})
    headings, row = map(str.split, covey("queue", "ls").stdout.splitlines())
    assert row[headings.index("FAILING")] == "7"
    covey("queue", "ls", "mail", "--failing")
    covey("queue", "retry", "mail", "--failing")
    assert [(call["state"], call["failing"]) for call in sent(bus, "jobs")] == [(None, True), ("delayed", True)]
    assert sent(bus, "retry")[0]["failing"]


def test_ls_names_the_worker_of_a_running_job(bus: Any, covey: Any) -> None:
    job = failed_job("a") | {"state": "running", "worker": "n1:42:ab"}
    bus.responses[SERVICE, "jobs"] = {"jobs": [job], "total": 1}
    assert "n1:42:ab" in covey("queue", "ls", "mail").stdout


def test_ls_lists_the_newest_jobs_first_only_on_request(bus: Any, covey: Any) -> None:
    covey("queue", "ls", "mail")
    covey("queue", "ls", "mail", "--newest")
    assert [arguments["newest_first"] for arguments in sent(bus, "jobs")] == [False, True]


def test_every_state_has_a_flag() -> None:
    assert tuple(commands.STATE_FLAGS) == STATES


def test_ls_warns_of_a_hold_and_of_little_space(bus: Any, covey: Any) -> None:
    bus.responses[SERVICE, "stats"] = stats(queue_stats("mail"), held=True, bytes=900)
    result = covey("queue", "ls")
    assert " ".join(result.stdout.splitlines()[1].split()) == "mail 7 0 2 1 4 1m30s 3 500 B"
    assert "is held" in result.stderr and "900 B of 1000 B" in result.stderr


def test_a_listing_says_when_a_job_is_due(bus: Any, covey: Any) -> None:
    bus.responses[SERVICE, "jobs"] = {"jobs": [failed_job("a") | {"state": "delayed", "due": 2e9}], "total": 1}
    assert "2033-05-1" in covey("queue", "ls", "mail").stdout


@pytest.mark.parametrize("verb", ["retry", "rm"])
def test_a_misspelt_queue_is_pointed_out(bus: Any, covey: Any, verb: str) -> None:
    bus.responses[SERVICE, "jobs"] = {"jobs": [], "total": 0}
    assert "no queue named mial" in covey("queue", verb, "mial", "--failed").stderr
    assert "no queue" not in covey("queue", verb, "mail", "--failed").stderr


def test_no_stale_read_is_suggested(bus: Any, covey: Any) -> None:
    bus.responses |= {(SERVICE, "stats"): NoService("absent"), ("registry", "ls"): NoQuorum("lost", "read stale data")}
    assert "stale" not in covey("queue", "ls").stderr


async def test_a_resume_plan_counts_the_unfinished_jobs(monkeypatch: Any) -> None:
    component = Mock(stats=AsyncMock(return_value=Mock(queues=[Mock(**queue_stats("mail"))])))
    monkeypatch.setattr(calls, "call_queue", lambda _: component)
    await calls.warn_of_restored_jobs(session := Mock(warnings=[]))
    assert session.warnings[0].startswith("9 jobs will be handed out")


@pytest.mark.parametrize(
    ("topic", "others", "named"),
    [
        ([], [], "a.*, b"),
        (["b"], ["a.*"], "b"),
        ([], ["a.x", "b"], "a.* (except a.x)"),
        ([], ["*"], None),
        (["a.*"], ["a.*"], None),
    ],
)
def test_unsubscribe_asks_only_if_a_topic_loses_its_last_queue(
    bus: Any, covey: Any, topic: list[str], others: list[str], named: str | None
) -> None:
    queues = queue_stats("mail") | {"topics": ["a.*", "b"]}, queue_stats("audit") | {"topics": others}
    bus.responses |= {(SERVICE, "stats"): stats(*queues), (SERVICE, "unsubscribe"): ["b"]}
    result = covey("queue", "unsubscribe", "mail", *topic)
    assert (result.exit_code, len(sent(bus, "unsubscribe"))) == ((2, 0) if named else (0, 1))
    assert not named or f"No queue will store {named}, so" in result.stderr


def test_a_partial_listing_says_so(covey: Any) -> None:
    assert "first 2 of 2,500 failed jobs" in covey("queue", "ls", "mail", "--failed").stderr


@pytest.mark.parametrize("line", ["ls mail", "show mail a"])
def test_control_characters_in_an_error_are_escaped(covey: Any, line: str) -> None:
    assert r"one\ntwo\x1b[2J" in covey("queue", *line.split()).stdout


@pytest.mark.parametrize(
    ("line", "code"),
    [("ls", 0), ("ls q", 0), ("show q a", 4), ("retry q a", 4), ("retry q --failed", 0), ("rm q --all", 0)],
)
def test_an_absent_component_means_no_jobs_only_if_none_is_stored(bus: Any, covey: Any, line: str, code: int) -> None:
    bus.responses = dict.fromkeys(bus.responses, NoService("absent")) | {("registry", "ls"): registry_keys()}
    assert covey("queue", *line.split()).exit_code == code
    bus.responses["registry", "ls"] = registry_keys(f"{PREFIX}q")
    assert "cannot be read" in covey("queue", *line.split()).stderr
    assert {service for service, _, _ in bus.calls} == {SERVICE, "registry"}


@pytest.mark.parametrize(
    "line",
    ["ls --failed", "ls q --failed --done", "retry q", "retry q a --failed", "rm q --yes", "rm q a --all --yes"],
)
def test_an_unclear_selection_is_refused(bus: Any, covey: Any, line: str) -> None:
    assert (covey("queue", *line.split()).exit_code, bus.calls) == (2, [])


def test_an_invalid_name_is_explained(bus: Any, covey: Any) -> None:
    assert "letters, digits" in covey("queue", "put", "a b").stderr and not bus.calls


def test_an_empty_id_does_not_select_all_jobs(bus: Any, covey: Any) -> None:
    covey("queue", "rm", "mail", "", "--yes")
    assert sent(bus, "remove") == [{"queue": "mail", "id": ""}]


def test_put_sends_a_string_unless_asked_for_json(bus: Any, covey: Any) -> None:
    covey("queue", "put", "mail", "1.10", "--id", "007", "--job-timeout", "1m", "--header", "tenant=a")
    covey("queue", "put", "mail", "1.10", "--json")
    text, number = sent(bus, "put")
    assert [msgspec.msgpack.decode(each.pop("body")) for each in (text, number)] == ["1.10", 1.1]
    assert text == {"queue": "mail", "id": "007", "delay": 0, "timeout": 60, "job_headers": {"tenant": "a"}}


@pytest.mark.parametrize("last_error", [ConnectionLost, QueuesDown])
def test_put_keeps_its_id_and_names_it_if_the_outcome_is_unknown(
    bus: Any, covey: Any, monkeypatch: Any, last_error: Any
) -> None:
    monkeypatch.setattr(calls, "PUT_RETRY_SECONDS", 0)
    bus.responses[SERVICE, "put"] = in_turn(Timeout("late"), last_error("gone"))
    result = covey("queue", "put", "mail")
    first, second = sent(bus, "put")
    assert first == second and f"--id {first['id']}" in result.stderr


def test_bulk_removal_needs_confirmation(bus: Any, covey: Any) -> None:
    assert "Remove 2,500 failed jobs from the queue mail?" in covey("queue", "rm", "mail", "--failed").stderr
    assert not sent(bus, "remove")


@pytest.mark.parametrize("line", ["rm mail --all", "rm mail --all --yes", "retry mail --failed"])
def test_every_batch_has_the_cutoff_of_the_first_listing(bus: Any, covey: Any, monkeypatch: Any, line: str) -> None:
    monkeypatch.setattr(commands, "confirm", lambda *_: None)
    method = "remove" if line.startswith("rm") else "retry"
    cutoff = {"number": 7, "time": 1.0}
    bus.responses[SERVICE, "jobs"] = in_turn({"jobs": [], "total": 1500, "cutoff": cutoff})
    bus.responses[SERVICE, method] = in_turn({"count": 1000, "remaining": 403}, {"count": 400, "remaining": 3})
    assert "left 3 jobs that came later" in covey("queue", *line.split()).stderr
    assert [msgspec.to_builtins(call["cutoff"]) for call in sent(bus, method)] == [cutoff, cutoff]


def test_a_dropped_result_is_not_shown_as_null(bus: Any, covey: Any) -> None:
    bus.responses[SERVICE, "job"]["state"] = "done"
    assert "(dropped)" in covey("queue", "show", "mail", "a").stdout


def test_a_cancelled_job_is_shown_with_its_progress_as_text(bus: Any, covey: Any) -> None:
    progress = {"message": "half\x1b[2J", "fraction": 0.5}
    bus.responses[SERVICE, "summary"] = failed_job("a") | {"state": "cancelled", "progress": progress}
    bus.responses[SERVICE, "job"] = in_turn(JobNotFound("cancelled", state="cancelled"))
    shown = covey("queue", "show", "mail", "a").stdout
    assert "cancelled" in shown and "50% half" in shown
    assert "\x1b" not in shown and "body" not in shown


def test_retrying_ends_although_the_jobs_fail_again(bus: Any, covey: Any) -> None:
    bus.responses[SERVICE, "retry"] = in_turn(*({"count": count, "remaining": 1500} for count in (1000, 1000, 500)))
    assert json.loads(covey("queue", "retry", "mail", "--failed", "-o", "json").stdout)["data"]["count"] == 2500


def test_an_interrupted_removal_reports_its_progress(bus: Any, covey: Any) -> None:
    bus.responses[SERVICE, "remove"] = in_turn({"count": 1000, "remaining": 5}, NoQuorum("lost"))
    result = covey("queue", "rm", "mail", "--all", "--yes")
    assert result.exit_code == NoQuorum.exit_code and "removed at least 1,000 jobs" in result.stderr


@pytest.mark.parametrize(("line", "words"), [("covey queue ls m", "mail"), ("covey queue retry mail ", "a again")])
def test_completion_offers_queues_and_ids_that_need_no_quotes(
    bus: Any, covey: Any, monkeypatch: Any, line: str, words: str
) -> None:
    monkeypatch.setattr(calls, "COMPLETION_TIMEOUT_SECONDS", 60)
    delayed = [failed_job("again"), failed_job("planned") | {"error": None}]
    jobs = {"failed": [failed_job("a"), failed_job("$(b)")], "delayed": delayed}
    bus.responses[SERVICE, "jobs"] = lambda state, **_: {"jobs": jobs[state], "total": 2}
    variables = {"_COVEY_COMPLETE": "bash_complete", "COMP_WORDS": line, "COMP_CWORD": str(line.count(" "))}
    assert covey(env=variables).stdout.split() == [f"plain,{word}" for word in words.split()]


def test_a_plugins_command_does_not_replace_the_built_in_one(covey: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(root, "_plugins", {"queue": click.Command("queue", callback=lambda: 42)})
    assert "retry" in covey("queue", "--help").stdout
    assert prepare(root, "queue/ls", {}).work is calls.list_queues
