"""The labels, owners, shared resources and retained events of a release open. make_actor_fixtures.py writes them."""

import base64
import zlib
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
import yaml
from covey.bus.server.events.retained import RetainedEvents
from covey.bus.server.events.retained_files import RetainedFiles
from covey.components.management.declared.model.declaration import Declaration
from covey.components.management.declared.node.execution.journal import decode_records
from covey.components.records.catch_up import CaughtUp, Prerequisites
from covey.components.records.failover import Definition
from covey.testing import Cluster
from support.failover.flags import kill_guard
from support.nodes.backup_package import SECOND, put_backup
from support.waiting import block_until
from upgrade.mixed_cluster import working_in
from upgrade.releases import FIXTURES, PREVIOUS, V0_6, since
from upgrade.test_released_declarations import is_journal_whole, is_whole, read_json
from upgrade.test_released_files import check_output, unpack

VALUE_TYPES = {
    "/declared/": Declaration,
    "/declared-caught-up/1": CaughtUp,
    "/declared-caught-up/services/": Prerequisites,
    "/failover/services/": Definition,
}


@pytest.fixture(params=since(V0_6))
def release(request: pytest.FixtureRequest) -> Path:
    return FIXTURES / request.param / "actor"


@pytest.mark.parametrize("prefix", VALUE_TYPES)
def test_registry_values_keep_their_meaning(release: Path, prefix: str) -> None:
    values = [value for key, value in read_json(release / "registry.json").items() if key.startswith(prefix)]
    assert values
    assert is_whole(msgspec.convert(values, list[VALUE_TYPES[prefix]]), values)


def test_the_journal_of_an_actor_is_read_whole(release: Path) -> None:
    data = zlib.decompress(base64.b64decode(read_json(release / "registry.json")["/declared-journals/exec"]))
    assert decode_records(data)["Zone"]
    assert is_journal_whole(data)


def test_a_retained_event_is_restored(release: Path) -> None:
    retained = RetainedEvents()
    RetainedFiles(release, retained).load()
    bodies = {event.envelope.topic: msgspec.msgpack.decode(event.body) for event in retained.events.values()}
    assert bodies["app.deployed"] == "version=7"


@pytest.mark.system
@pytest.mark.cluster
@pytest.mark.parametrize("release", [V0_6, PREVIOUS], indirect=True)
def test_a_node_acts_on_the_settings_of_an_owner_by_its_labels(release: Path) -> None:
    with closing(Cluster(1, isolation="inline", fresh=True)) as cluster, working_in(cluster):
        node = cluster[1]
        put_backup(cluster.folder / "site", SECOND)
        node.environment["PYTHONPATH"] = str(cluster.folder / "site")
        unpack(node, release / "state.tar.gz", release / "n1.yaml", inline=True)
        Path("zones/www").write_text("edited\n")
        try:
            node.start()
            node.wait_ready()
            block_until(lambda: Path("zones/www").read_text() == "front\n", "the correction")
            node.wait("web to run", lambda service: service["state"] == "running", ask=("failover", "why"), name="web")
            check_output(node, release / "class.json", "resource", "class", "Zone")
            check_output(node, release / "history.json", "cluster", "history", "--owner", "web")
            owned = yaml.safe_load(node.covey("cluster", "dump", "--owner", "web").out)
            assert owned == yaml.safe_load((release / "cluster.yaml").read_bytes())
            assert node.stop() == 0
        finally:
            cluster.show()
            kill_guard(node.state)
