"""The calls with which a release reads a stream have the same results today. make_stream_fixtures.py records them."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.bus.brokers import cluster
from upgrade.make_stream_fixtures import read_with_plain_calls
from upgrade.releases import FIXTURES, V0_8, since
from upgrade.test_released_declarations import read_json
from upgrade.test_released_files import contains


@pytest.mark.parametrize("release", since(V0_8))
async def test_a_stream_is_read_with_the_calls_of_a_release(release: str, folder: Path) -> None:
    async with cluster(folder, running=1) as (bus,):
        calls = await read_with_plain_calls(bus)
    assert contains(calls, read_json(FIXTURES / release / "stream.json")), calls
