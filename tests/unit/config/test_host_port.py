"""Reading and writing HOST:PORT."""

import pytest
from covey.config.host_port import host_of, join_host_port, split_host_port


@pytest.mark.parametrize("text", ["a:1", "10.0.0.1:65535", "[fd00::1]:7400", ":0"])
def test_a_host_and_port_are_written_as_they_were_read(text):
    assert join_host_port(*split_host_port(text)) == text


@pytest.mark.parametrize(("text", "host"), [("a", "a"), ("fd00::1", "fd00::1"), ("[fd00::1]", "fd00::1")])
def test_a_host_alone_needs_a_default_port(text, host):
    assert split_host_port(text, 7) == (host, 7)
    with pytest.raises(ValueError, match="no port"):
        split_host_port(text)


@pytest.mark.parametrize("text", ["a:", "a:b", "a:65536", "a:1:2", "[::1", "[::1]7", "a:-1"])
def test_a_malformed_address_is_refused(text):
    with pytest.raises(ValueError, match=r"port|colon|parts|hex"):
        split_host_port(text, 7)


@pytest.mark.parametrize(("text", "host"), [("[fd00::1]:7", "fd00::1"), ("a:b", "a"), ("nonsense", "")])
def test_any_text_has_a_host(text, host):
    assert host_of(text) == host
