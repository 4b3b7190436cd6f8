"""No marker leaks in a cluster that is being upgraded, whichever release the readers' node runs."""

import os
from collections.abc import Iterator

import pytest
from cluster import test_cluster_private_data as private_data
from support.privacy.site import Site, running_site
from upgrade.mixed_cluster import PYTHONS
from upgrade.releases import PREVIOUS

pytestmark = [
    pytest.mark.long,
    pytest.mark.xdist_group("rolling-private-data"),
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user"),
]


@pytest.fixture(scope="module", params=[private_data.OTHER, private_data.ENTRY], ids=["old-server", "old-entry"])
def site(request: pytest.FixtureRequest) -> Iterator[Site]:
    with running_site({request.param: PYTHONS[PREVIOUS]}) as running:
        yield running


survey = private_data.survey
test_no_marker_reaches_a_user_without_a_grant_for_it = private_data.test_no_marker_reaches_a_user_without_a_grant_for_it
test_the_admin_finds_every_marker = private_data.test_the_admin_finds_every_marker
test_an_application_reads_its_own_data = private_data.test_an_application_reads_its_own_data
