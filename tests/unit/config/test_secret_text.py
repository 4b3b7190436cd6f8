"""Secrets that nobody has marked stay out of messages."""

import pytest
from covey.config.loading.findings import Position, Source
from covey.config.secrets.known_secrets import scrub

KEY = "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEIA\n-----END PRIVATE KEY-----"


def test_the_output_of_a_command_loses_a_private_key():
    scrubbed = scrub("1,3c1\n< " + KEY.replace("\n", "\n< ") + "\n> hello")
    assert "MC4C" not in scrubbed and scrubbed.endswith("> hello") and scrub(scrubbed) == scrubbed


@pytest.mark.parametrize(
    ("line", "is_shown"),
    [(f"Content: {KEY!r}", False), ("parameters: {ip: a, password: MC4C}", False), ("password: {file: MC4C}", True)],
)
def test_a_finding_does_not_quote_a_line_with_a_secret(line, is_shown):
    text = Source("c.yaml", line).finding("refused", Position(1, 1), "no", "a hint").render()
    assert ("MC4C" in text) is is_shown and "a hint" in text
