"""The references that a release has stored still follow their sources. make_reference_fixtures.py writes them."""

from contextlib import closing
from pathlib import Path

import pytest
from covey.testing import Cluster
from upgrade.mixed_cluster import working_in
from upgrade.releases import FIXTURES, V0_10, since
from upgrade.test_released_files import unpack


@pytest.mark.system
@pytest.mark.cluster
@pytest.mark.parametrize("version", since(V0_10))
def test_a_stored_reference_follows_its_source(version: str) -> None:
    release = FIXTURES / version / "references"
    with closing(Cluster(1, isolation="inline", fresh=True)) as cluster, working_in(cluster):
        node = cluster[1]
        unpack(node, release / "state.tar.gz", release / "n1.yaml", inline=True)
        node.start()
        node.wait_ready()
        assert Path("host/dependant").read_text() == "0640 0640\n"
        Path("cluster.yaml").write_text((release / "cluster.yaml").read_text().replace("0640", "0600"))
        result = node.covey("cluster", "apply", str(cluster.folder / "cluster.yaml"), "--yes")
        assert result.code == 0, result
        assert Path("host/dependant").read_text() == "0600 0600\n"
