"""`bus.resources` on the blocking client, against real nodes and a real controller."""

from collections.abc import Callable, Iterator
from pathlib import Path

import covey
import pytest
from covey.testing import Cluster, running_cluster
from support.nodes.fake_packages import put_example

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("typed-resources")]

NOTES = Path(__file__).parents[2] / "examples" / "controller-notes"
Watch = covey.SyncIterator[covey.ResourceChange]


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("notes")
    environment = {"PYTHONPATH": str(put_example(directory / "site", NOTES)), "COVEY_NOTES": str(directory / "{node}")}
    with running_cluster(2, environment=environment) as cluster:
        yield cluster


@pytest.fixture
def bus(pair: Cluster) -> Iterator[covey.SyncConnection]:
    with covey.connect_sync(pair[1].state) as bus:
        yield bus


def next_change(watch: Watch, is_wanted: Callable[[covey.ResourceChange], object]) -> covey.ResourceChange:
    while not is_wanted(change := watch.get(60)):
        pass
    return change


def test_a_resource_is_defined_changed_and_removed_on_another_node(bus: covey.SyncConnection) -> None:
    row = bus.resources.define("Note", {"Name": "tea", "Text": "green"}, node="n2")
    assert (row.cls, row.node, row.key, row.attributes["Text"]) == ("Note", 2, {"Name": "tea"}, "green")
    assert bus.resources.set("Note", row.key, {"Colour": "red"}).attributes["Colour"] == "red"
    assert bus.resources.run("Note", "tea", "Find", {"Word": "green"}, node=2).result == {"Lines": [1]}
    assert bus.resources.show("Note", row.id, fresh=True).attributes["Size"] == 5
    assert [each.id for each in bus.resources.ls("Note", select='Colour == "red"', fresh=True)] == [row.id]
    assert bus.resources.ls("Note", node="n1") == []
    bus.resources.undefine("Note", "tea")
    assert bus.resources.show("Note", "tea").gone


def test_invalid_targets_raise(bus: covey.SyncConnection) -> None:
    for error, cls, options in [
        (covey.ResourceNotFound, "Nope", {}),
        (covey.BadExpression, "Note", {"select": "Sise > 1"}),
        (covey.UnknownNode, "Note", {"node": "n9"}),
    ]:
        with pytest.raises(error):
            bus.resources.ls(cls, **options)
        with pytest.raises(error):
            bus.resources.watch(cls, **options).get(60)


def test_a_watch_lists_follows_and_resumes_after_a_node_was_down(pair: Cluster, bus: covey.SyncConnection) -> None:
    bus.resources.define("Note", {"Name": "milk", "Text": "1"}, node=2)
    everything, blue = bus.resources.watch("Note"), bus.resources.watch("Note", select='Colour == "blue"', node=2)
    first = everything.get(60)
    assert (first.type, first.row.node, first.row.attributes["Text"]) == ("appeared", 2, "1")

    bus.resources.set("Note", "milk", {"Colour": "blue"})
    assert next_change(everything, lambda change: "Colour" in change.changed).row.attributes["Text"] == "1"
    assert blue.get(60).type == "appeared"
    bus.resources.set("Note", "milk", {"Colour": "white"})
    assert next_change(blue, lambda change: change.type != "changed").type == "gone"

    pair[2].stop()
    assert next_change(everything, lambda change: change.row.unreadable or change.type == "gone").type == "changed"
    assert bus.resources.ls("Note").warnings
    pair[2].start()
    assert next_change(everything, lambda change: not change.row.unreadable).type == "changed"
    pair.wait_ready()
    bus.resources.undefine("Note", "milk")
    assert next_change(everything, lambda change: change.type != "changed").type == "gone"
    bus.close()
    assert list(everything) == []
