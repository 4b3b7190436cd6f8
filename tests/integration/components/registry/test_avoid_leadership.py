"""`avoid_leadership` on both engines. `tests/sim/test_registry_reluctance.py` has the elections of the embedded one."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from covey import errors
from covey.components.interfaces.registry import call_registry
from covey.components.registry.etcd import server as etcd_server
from covey.components.registry.etcd import servers as etcd_servers
from covey.components.registry.runtime import server as embedded_server
from support.registry.etcd import needs_etcd, running_etcd
from support.registry.real_nodes import three_nodes
from support.waiting import TIMEOUT_SECONDS

pytestmark = pytest.mark.slow


@pytest.fixture(params=["embedded", pytest.param("etcd", marks=needs_etcd)])
def section(request: pytest.FixtureRequest) -> Iterator[dict[str, Any]]:
    if request.param == "embedded":
        yield {"engine": "embedded"}
    else:
        with running_etcd() as etcd:
            yield etcd.section(prefix="/test")


async def test_a_server_leads_only_if_no_other_will_until_each_of_its_reasons_is_withdrawn(
    folder: Path, section: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    # A busy host can exceed the real limits.
    monkeypatch.setattr(embedded_server, "HAND_OVER_SECONDS", TIMEOUT_SECONDS)
    monkeypatch.setattr(etcd_server, "HAND_OVER_SECONDS", TIMEOUT_SECONDS)
    monkeypatch.setattr(etcd_servers, "WILLINGNESS_TIMEOUT_SECONDS", TIMEOUT_SECONDS)
    monkeypatch.setattr(etcd_servers, "REACHABILITY_TIMEOUT_SECONDS", TIMEOUT_SECONDS)
    async with three_nodes(folder, registry=section) as nodes:
        await nodes.start_all()
        first, second, third = (call_registry(nodes[number].bus, timeout=TIMEOUT_SECONDS) for number in (1, 2, 3))
        await second.avoid_leadership(reason="leaving")
        await second.avoid_leadership(reason="clock")
        await second.avoid_leadership(reason="leaving", avoid=False)
        assert await second.avoids_leadership()
        await first.avoid_leadership(reason="leaving")
        assert (await first.status()).primary != 1
        await nodes.wait_for_status(3, lambda status: status["primary"] == 3 and status["writable"])
        await nodes.wait_for_voters(1, 2, by=3)
        with pytest.raises(errors.Refused, match="avoid"):
            await third.hand_over(to=2)

        await third.avoid_leadership(reason="leaving")
        await first.put(key="/app/a", value=1)
        assert (await third.status()).primary == 3

        await second.avoid_leadership(reason="clock", avoid=False)
        await nodes.wait_for_status(2, lambda status: status["primary"] == 2 and status["writable"])
