"""A broker's taps treat headers as they treat bodies."""

import pytest
from covey.bus import codec
from covey.bus.capture.record import CapturedMessage
from covey.bus.capture.redaction import Redaction
from covey.bus.capture.tap import Tap, TapOptions
from covey.bus.messages import Envelope, Kind
from covey.config.secrets.known_secrets import REDACTED
from covey.errors import BadExpression

A = {"tenant": "a"}
B = {"tenant": "b"}


def capture(options: TapOptions, *headers: dict[str, str], topic: str = "shop.order") -> Tap:
    """Return a tap that has seen a batch of two requests."""
    tap = Tap(options, 0.0, redact=Redaction("token-[0-9]{12}", hidden=["shop.login"]))
    envelope = Envelope(Kind.REQUEST, (1, 2), topic=topic, count=2, headers=headers)
    tap.offer(CapturedMessage(1.0, 1, "in", envelope, "client-1@1", codec.encode_item([1, 2])))
    return tap


def fetch(tap: Tap) -> list[dict[str, str]]:
    return [record.headers for record in tap.take_now(10)]


@pytest.mark.parametrize(
    ("sent", "shown"), [([A, B], [A, B]), ([A], [A, A]), ([A, B, A], [{}, {}]), ([{"a": "x" * 9000}], [{}, {}])]
)
def test_each_item_has_its_valid_headers_only_with_payload(sent: list, shown: list) -> None:
    assert fetch(capture(TapOptions(payload=True), *sent)) == shown
    assert fetch(capture(TapOptions(), *sent)) == [{}, {}]


def test_secrets_in_headers_are_redacted() -> None:
    options = TapOptions(payload=True)
    assert fetch(capture(options, {"a": "is token-123456789012"}))[0] == {"a": f"is {REDACTED}"}
    assert fetch(capture(options, A | {"Authorization": "Bearer x"}))[0] == A | {"Authorization": REDACTED}
    assert fetch(capture(options, A, topic="shop.login"))[0] == {"tenant": REDACTED}


def test_a_broker_refuses_filters_on_headers() -> None:
    with pytest.raises(BadExpression):
        capture(TapOptions(filter='headers.tenant == "a"'))


@pytest.mark.parametrize(("payload", "matched"), [(True, 1), (False, 0)])
def test_a_trace_id_in_headers_matches_only_with_payload(payload: bool, matched: int) -> None:
    tap = capture(TapOptions(payload=payload, trace="a" * 32), {"traceparent": f"00-{'a' * 32}-{'b' * 16}-01"}, B)
    assert tap.counters().matched == matched


@pytest.mark.parametrize(("payload", "dropped"), [(True, 2), (False, 0)])
def test_headers_fill_only_the_buffer_of_a_tap_that_shows_them(payload: bool, dropped: int) -> None:
    assert capture(TapOptions(payload=payload, buffer=1000), {"a": "x" * 2000}).dropped == dropped
