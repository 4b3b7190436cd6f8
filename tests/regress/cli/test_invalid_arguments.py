"""Closed standard input and impossible directory names, addresses and group names get ordinary errors."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from covey.cli.lab.layout import make_directory
from covey.components.dcm.membership.modify_handlers import _parse_addresses
from covey.components.groups import request_handler
from covey.errors import Refused, UsageError


@pytest.mark.slow
def test_closed_stdin_is_read_as_empty() -> None:
    covey = [sys.executable, "-m", "covey.cli", "registry", "import", "-"]
    closed = ["sh", "-c", '"$@" <&-', "sh", *covey]
    result = subprocess.run(closed, check=False, capture_output=True, text=True, timeout=60)
    assert result.returncode == 10 and "core.internal" not in result.stderr


@pytest.mark.parametrize("name", ["x" * 300, os.fsdecode(b"lab\xff")])
def test_impossible_directory_name_is_refused(name: str, tmp_path: Path) -> None:
    with pytest.raises(Refused) as refused:
        make_directory(tmp_path / name)
    assert refused.value.hint
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("text", ["0.0.0.0/0", "255.255.255.255/32", "224.0.0.1/8", "127.1.0.0/16", "127.1.0.3", "n3"])
def test_node_address_must_be_a_host_address_with_prefix(text: str) -> None:
    with pytest.raises(UsageError) as refused:
        _parse_addresses(["127.1.0.3/16", text])
    assert refused.value.hint
    assert _parse_addresses(["127.1.0.3/16"]) == ("127.1.0.3/16",)


def test_invalid_group_name_is_refused() -> None:
    request_handler.check_name("db")
    for name in ("a b", "", "x" * 500):
        with pytest.raises(UsageError):
            request_handler.check_name(name)
