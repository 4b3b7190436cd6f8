"""covey's main uses on one real cluster: nodes from files, a controller from an entry point, and the tap."""

import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from covey.config import cluster_secret
from covey.errors import NoVerb
from covey.testing import Cluster
from support.nodes.fake_packages import put_example

pytestmark = [pytest.mark.cluster, pytest.mark.smoke, pytest.mark.xdist_group("main-uses")]

NOTES = Path(__file__).parents[2] / "examples" / "controller-notes"


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Two nodes that have the controller `notes`, and form a cluster without any command."""
    directory = tmp_path_factory.mktemp("uses")
    environment = {"PYTHONPATH": str(put_example(directory / "site", NOTES)), "COVEY_NOTES": str(directory / "{node}")}
    with closing(Cluster(2, isolation="inline", environment=environment)) as cluster:
        cluster_secret.create(cluster.folder / "secret")
        section = f"cluster: {{name: shop, servers: ['{cluster[1].address}'], secret: {{file: secret}}}}\n"
        for node in cluster:
            node.file.write_text(node.file.read_text() + section)
            node.start()
        cluster.wait_online()
        cluster.wait_ready()
        yield cluster


def test_nodes_form_the_cluster_that_their_files_name(pair: Cluster) -> None:
    for node in pair:
        status = node.covey("-o", "json", "cluster", "status").data
        assert status["name"] == "shop"
        assert [member["name"] for member in status["nodes"]] == ["n1", "n2"]


def test_a_resource_of_an_installed_controller_is_listed_on_every_node(pair: Cluster) -> None:
    assert pair[1].covey("resource", "define", "Note", "Name=tea", "Text=green", "--node", "n2").code == 0
    for node in pair:
        (row,) = node.covey("-o", "json", "resource", "ls", "Note").data
        assert (row["node_name"], row["key"]) == ("n2", {"Name": "tea"})


def test_the_tap_shows_a_failed_call_from_another_node(pair: Cluster) -> None:
    with pytest.raises(NoVerb):
        pair[1].call("dcm", "no_such_method", node="n2")
    calls = pair[2].covey("-o", "table", "tap", "--last", "5m", "--pairs", "--topic", "dcm.no_such_method")
    assert re.search(r"@n1 +> dcm.*bus\.no_verb", calls.out), calls
