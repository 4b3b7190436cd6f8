"""Taps redact join tokens, sensitive values and arguments, and sensitive action results."""

import re
from typing import Any

import msgspec
import pytest
from covey.bus import codec
from covey.bus.capture.redaction import REDACTED, Redaction
from covey.components.dcm.join_token import TOKEN_PATTERN

CANARY = "canary-5309"
TOKEN = "covey1" + "abcdefgh234567" * 7
VAULT = {
    "name": "Vault",
    "attributes": [{"name": "Name"}, {"name": "Pin", "sensitive": True}],
    "actions": [
        {
            "name": "Login",
            "arguments": [{"name": "user"}, {"name": "pw", "sensitive": True}],
            "result": [{"name": "token", "sensitive": True}, {"name": "until"}],
        }
    ],
}


@pytest.mark.parametrize(
    ("topic", "body", "visible"),
    [
        ("resources.set", {"cls": "Vault", "values": {"Pin": CANARY, "Name": "v"}}, {"values": {"Name": "v"}}),
        ("resources.set", {"cls": "Vault", "values": {"Pni": CANARY}}, {}),
        ("resources.set", {"cls": "Other", "values": {"Pin": CANARY}}, {}),
        ("resources.run", {"cls": "Vault", "arguments": {"pw": CANARY, "user": "u"}}, {"arguments": {"user": "u"}}),
        ("resources.change_local", {"change": {"cls": "Vault", "values": {"Pin": CANARY}}}, {}),
        (
            "controller.vault.action",
            {"result": {"token": CANARY, "until": 3}, "findings": []},
            {"result": {"until": 3}},
        ),
        ("resources.run", {"key": {"Name": "v"}, "result": {"token": CANARY}}, {"key": {"Name": "v"}}),
        ("dcm.node_define", {"token": TOKEN + CANARY}, {}),
    ],
)
def test_secrets_are_redacted_and_other_fields_remain(
    topic: str, body: dict[str, Any], visible: dict[str, Any]
) -> None:
    redact = Redaction(TOKEN_PATTERN)
    redact.set_classes([VAULT])
    data, compressed = redact(codec.encode_item(body), False, topic)
    shown = codec.decode_body(data, compressed)
    assert CANARY not in str(shown).replace(TOKEN, "") or "token" in body
    assert TOKEN not in str(shown) and (REDACTED in str(shown))
    for name, values in visible.items():
        assert {key: shown[name][key] for key in values} == values


def test_a_body_without_secrets_is_unchanged() -> None:
    redact = Redaction(TOKEN_PATTERN)
    body = codec.encode_item({"result": {"token": "not an action's"}, "class": "x"})
    assert redact(body, False, "registry.get") == (body, False)


@pytest.mark.parametrize("encode", [str, str.encode, repr])
def test_a_private_key_is_hidden_and_the_rest_of_the_body_stays(encode) -> None:
    key = "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n\nMIIEvQ+/hush==\n-----END RSA PRIVATE KEY-----"
    body = msgspec.msgpack.encode({"contents": [encode(f"before {key} after")], "count": 1})
    redacted, _ = Redaction()(body, False, "resources.content_stage")
    shown = msgspec.msgpack.decode(redacted)
    assert b"hush" not in redacted
    assert shown["count"] == 1
    assert re.search("before <redacted>.* after", str(shown["contents"]))
