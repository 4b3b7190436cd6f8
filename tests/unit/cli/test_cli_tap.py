"""`covey tap` sends its filter to the broker, prints messages and accounts for every match."""

import json
import signal
from typing import Any

import msgspec
import pytest
from covey.errors import ConnectionLost, NotFound
from support.bus.fake_tap import FakeTap, lines, record
from support.bus.samples import node_row


def test_the_filter_goes_to_the_broker(covey, bus) -> None:
    tap = FakeTap().put_on(bus)
    result = covey("tap", 'size > 10 && topic =~ "a*"', "--kind", "event", "--source", "client-*", "--payload")
    assert result.exit_code == 0, result.stderr
    assert tap.attached[:1] == [  # A second tap looks for near misses.
        {
            "filter": 'kind == "event" && source =~ "client-*" && (size > 10 && topic =~ "a*")',
            "payload": True,
        }
    ]


def test_invalid_filter_attaches_no_tap(covey, bus) -> None:
    tap = FakeTap().put_on(bus)
    result = covey("tap", 'knid == "event"')
    assert result.exit_code == 2
    assert "error[expression.invalid]" in result.stderr
    assert tap.attached == []


def test_mistyped_subcommand_gets_a_suggestion(covey, bus) -> None:
    FakeTap().put_on(bus)
    result = covey("tap", "hst", "--last", "1m")
    assert result.exit_code == 0 and result.stderr.count("Did you mean the command hist?") == 1


def test_ctrl_c_prints_the_summary_after_the_messages(covey, bus) -> None:
    FakeTap([record(1), record(2)], [record(3)]).put_on(bus)
    result = covey("tap")
    shown, summary = lines(result)
    assert result.exit_code == 0
    assert [line["id"] for line in shown] == [1, 2, 3]
    assert shown[0] == {
        "from": "client-1@1",
        "to": "registry",
        "at": "2023-11-14T22:13:20.250000Z",
        "node": 1,
        "direction": "in",
        "kind": "request",
        "source": "client-1@1",
        "destination": "registry",
        "topic": "get",
        "id": 1,
        "cause": "abc",
        "size": 20,
        "node_name": "n1",
    }
    assert summary == {"passed": 100, "matched": 3, "shown": 3, "dropped": 0, "undecodable": 0, "sampled_out": 0}


@pytest.mark.parametrize("count", [1, 2, 3])
def test_count_stops_the_tap_and_counts_only_losses_as_dropped(count: int, covey, bus) -> None:
    FakeTap([record(1), record(2)], [record(3), record(4)], dropped=5).put_on(bus)
    shown, summary = lines(covey("tap", "--count", str(count)))
    assert len(shown) == count == summary["shown"]
    assert summary["matched"] == count + 5
    assert (summary["dropped"], summary.get("unread", 0)) == (5, 4 - count)


def test_for_option_stops_the_tap(covey, bus) -> None:
    tap = FakeTap([record(1)]).put_on(bus)
    tap.at_end = lambda: None
    shown, summary = lines(covey("tap", "--for", "1ms"))
    assert (len(shown), summary["shown"]) == (1, 1)


def test_buffered_messages_are_fetched_after_ctrl_c(covey, bus) -> None:
    tap = FakeTap([record(1)], [record(2)], [record(3)]).put_on(bus)
    fetch = tap.next

    def interrupted(**arguments: Any) -> dict[str, Any]:
        signal.raise_signal(signal.SIGINT)
        return fetch(**arguments)

    tap.at_end = lambda: None
    handlers = iter([interrupted])

    def respond(**arguments: Any) -> Any:
        return next(handlers, fetch)(**arguments)

    bus.responses["bus", "tap_next"] = respond
    shown, summary = lines(covey("tap"))
    assert len(shown) == summary["shown"] == summary["matched"] == 3


def test_tap_finishes_although_a_response_was_lost(covey, bus) -> None:
    tap = FakeTap([record(1)], matched=6).put_on(bus)
    tap.fetched = 5  # These five were lost in transit.
    shown, summary = lines(covey("tap"))
    assert len(shown) == 1 and (summary["matched"], summary["shown"], summary["dropped"]) == (6, 1, 5)


def test_what_another_node_cannot_send_in_time_counts_as_dropped(covey, bus, monkeypatch) -> None:
    monkeypatch.setattr("covey.cli.tap.sources.capture.REMOTE_DRAIN_SECONDS", 0.0)
    tap = FakeTap([record(1)], matched=6).put_on(bus)
    tap.waiting += 5  # These five never arrive.
    _, summary = lines(covey("tap", "--node", "2"))
    assert (summary["matched"], summary["shown"], summary["dropped"]) == (6, 1, 5)


def test_node_0_means_the_local_node(covey, bus) -> None:
    FakeTap([record(1)]).put_on(bus)
    assert covey("tap", "--node", "0").exit_code == 0


def test_second_ctrl_c_exits_at_once(covey, bus) -> None:
    tap = FakeTap().put_on(bus)

    def interrupt_again() -> None:
        tap.ended = False
        signal.raise_signal(signal.SIGINT)

    tap.at_end = interrupt_again
    result = covey("tap")
    assert result.exit_code == 130
    assert "summary" in result.stdout


def test_payload_is_decoded_or_shown_as_hex(covey, bus) -> None:
    inner = msgspec.msgpack.encode({"type": "Beat", "term": 3})
    good = record(1, body=msgspec.msgpack.encode({"key": "/a", "raw": b"\xff", "body": inner}))
    bad = record(2, body=b"\xc1\xc1")
    FakeTap([good, bad]).put_on(bus)
    shown, summary = lines(covey("tap", "--payload"))
    assert shown[0]["body"] == {"key": "/a", "raw": "ff", "body": {"type": "Beat", "term": 3}}
    assert shown[1]["body"] == "c1 c1"
    assert "undecodable" in shown[1]
    assert summary == {"passed": 100, "matched": 2, "shown": 1, "dropped": 0, "undecodable": 1, "sampled_out": 0}


def test_summary_is_printed_after_losing_the_broker(covey, bus) -> None:
    tap = FakeTap([record(1)]).put_on(bus)

    def lost(tap: int, wait: float) -> Any:
        return ConnectionLost("the broker was restarted") if wait else NotFound("no such tap")

    handlers = iter([tap.next])

    def respond(**arguments: Any) -> Any:
        return next(handlers, lost)(**arguments)

    bus.responses["bus", "tap_next"] = respond
    bus.responses["bus", "tap_detach"] = NotFound("no such tap")
    bus.responses["bus", "tap_attach"] = lambda **arguments: ConnectionLost("down") if tap.attached else tap.attach()
    result = covey("tap", "-o", "json", "--timeout", "1ms")
    assert result.exit_code == 1
    *_, error, last = [json.loads(line) for line in result.stdout.splitlines()]
    assert error["error"]["code"] == "bus.connection_lost"
    assert last["summary"]["shown"] == last["summary"]["matched"] == 1


def test_table_output_shows_header_body_and_summary(covey, bus) -> None:
    FakeTap([record(7, body=msgspec.msgpack.encode({"key": "\x1b[2J"}))], dropped=2).put_on(bus)
    result = covey("tap", "--payload", "-o", "table")
    fetch, second, last = result.stdout.splitlines()
    assert "n1 in  req  client-1@n1 > registry  get  20 B  id 7  cause abc" in fetch
    assert second == '    key: "\\x1b[2J"'
    assert last == "Showed 1 of 100 messages and dropped 2 messages."
    assert "2 matching messages not shown" in result.stderr


def test_node_option_selects_online_brokers(covey, bus) -> None:
    FakeTap([record(1)], [record(2, node=3)]).put_on(bus)
    bus.responses["dcm", "node_ls"] = [node_row(1), node_row(2, "offline"), node_row(3)]
    assert "offline: n3" in covey("tap", "--node", "all", "--count", "2").stderr
    attached = [
        options["node"] for (_, verb, _), options in zip(bus.calls, bus.options, strict=True) if "attach" in verb
    ]
    assert attached == [1, 3]
    FakeTap().put_on(bus)
    covey("tap", "--node", "n2")
    assert bus.options[-1]["node"] == 3


@pytest.mark.parametrize(("error", "code"), [(BrokenPipeError(), 141), (OSError(28, "No space left on device"), 1)])
def test_a_failed_write_is_no_internal_error(
    covey: Any, bus: Any, monkeypatch: pytest.MonkeyPatch, error: OSError, code: int
) -> None:
    def fail(*arguments: Any) -> None:
        raise error

    FakeTap([record()]).put_on(bus)
    monkeypatch.setattr("covey.cli.tap.views.view.View.print", fail)
    result = covey("tap")
    assert result.exit_code == code
    assert "internal" not in result.output
