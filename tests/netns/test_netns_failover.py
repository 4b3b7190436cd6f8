"""A floating address and nginx on three hosts, through faults. `make long-test SUITE=failovers` runs 100 rounds."""

import os
from collections.abc import Iterator
from contextlib import closing

import pytest
from support.failover.site import ADDRESS, Site, unavailable
from support.failover.web_cluster import WebCluster, storm
from support.waiting import block_until

ROUNDS = int(os.environ.get("COVEY_FAILOVER_ROUNDS", "3"))
SEED = int(os.environ.get("COVEY_FAILOVER_SEED", "0"))


@pytest.fixture
def site() -> Iterator[Site]:
    if reason := unavailable():
        pytest.skip(reason)
    with closing(Site()) as made:
        yield made
        made.show()


@pytest.mark.extended
def test_the_address_is_never_on_two_hosts_and_service_returns(site: Site) -> None:
    for number, (fault, outage, recovery) in enumerate(storm(WebCluster(site, "inline"), ROUNDS, SEED), 1):
        print(f"round {number}: {fault}, {outage:.2f} s without service, recovered in {recovery:.1f} s", flush=True)
    serving = site.serving()
    assert [name for name, host in site.hosts.items() if host.has_address] == [serving]

    next(host for name, host in site.hosts.items() if name != serving).run(f"ip addr add {ADDRESS}/24 dev eth0")
    block_until(lambda: site.overlaps, "the checker to notice a planted conflict")
