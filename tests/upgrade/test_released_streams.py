"""The calls with which the previous release reads a stream keep their results.

make_stream_fixtures.py records them.
"""

from pathlib import Path

from support.bus.brokers import cluster
from upgrade.make_stream_fixtures import read_with_plain_calls
from upgrade.releases import FIXTURES, PREVIOUS
from upgrade.test_released_declarations import read_json
from upgrade.test_released_files import contains


async def test_a_stream_is_read_with_the_calls_of_the_previous_release(folder: Path) -> None:
    async with cluster(folder, running=1) as (bus,):
        calls = await read_with_plain_calls(bus)
    assert contains(calls, read_json(FIXTURES / PREVIOUS / "stream.json")), calls
