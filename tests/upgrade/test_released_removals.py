"""A node that a release has left at any point of a removal loses no data. make_removal_fixtures.py writes the images.

The controllers no longer fail, so each call that the node repeats takes effect.
"""

import json
import subprocess
from collections.abc import Iterator
from contextlib import closing, suppress
from copy import deepcopy
from pathlib import Path

import covey
import msgspec
import pytest
from covey.components.daemon.process.test_harness import Clock, HostedNode
from covey.components.management.declared.node.execution.journal import decode_records
from upgrade.boxes import CLASSES, Call, Store, cluster_file, install, running_node
from upgrade.releases import FIXTURES, V0_8, V0_9, since
from upgrade.test_released_declarations import is_journal_whole

pytestmark = pytest.mark.slow

OUTCOMES = {
    "deletion_waiting": "deleted",
    "deletion_refused": "halted",
    "deletion_damaged": "halted",
    "deletion_unanswered": "halted",
    "deletion_done_unanswered": "deleted",
    "deletion_rolled_back": "kept",
    "deleted": "deleted",
    "undo_of_refusal_unanswered": "halted",
    "undo_damaged": "halted",
    "restore_damaged": "halted",
    "restore_damaged_and_released": "halted",
    "undo_of_restore_refused": "kept",
    "original_damaged": "halted",
}
"""What becomes of the box without a new plan. The other images differ less."""

OUTCOMES_OF_0_8 = {"restore_damaged_and_released": "kept"}
"""Where the outcome differs because 0.8.0 has forgotten a failed restore."""

CI_IMAGES = {
    V0_8: OUTCOMES.keys() - {"deleted", "deletion_waiting", "deletion_rolled_back"},
    V0_9: {"deletion_refused", "restore_damaged", "deletion_rolled_back"},
}
"""Format 5 of the journal is converted, and format 6 has the halted steps. Other images are for the extended tests."""

IMAGES = [
    pytest.param(release, image, marks=() if image in CI_IMAGES.get(release, ()) else pytest.mark.extended)
    for release in since(V0_8)
    for image in (FIXTURES / release / "removals.txt").read_text().split()
]

FORGOTTEN_RESTORES = ("undo_damaged", "restore_damaged_and_released")
"""The stories in which 0.8.0 drops its record of a failed restore. The box then looks like one that somebody has
created by hand, so a declaration adopts it, and the copy stays."""

DATA_STEPS = ("undefine", "restore_removal", "restore_original")

SETTLE_SECONDS = 30
"""Long enough for the lock of the release's actor to expire, and for several retries."""


def unpack(release: str, image: str, folder: Path) -> None:
    archive = FIXTURES / release / "removals.tar.xz"
    subprocess.run(["tar", "-xpf", archive, "-C", folder, "--strip-components=1", image], check=True)


@pytest.fixture
def stores(release: str, image: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Store]:
    """What the controllers have in an image, after a client has written some more. The image is now in `folder`."""
    unpack(release, image, folder)
    install(folder / "site")
    monkeypatch.syspath_prepend(folder / "site")
    stores = msgspec.json.decode((folder / "stores.json").read_bytes(), type=dict[str, Store])
    for store in stores.values():
        store.write("shop")
    return stores


@pytest.fixture
def node(stores: dict[str, Store], folder: Path) -> Iterator[HostedNode]:
    with closing(Clock()) as clock, running_node(clock, folder / "n1", stores) as node:
        yield node


def calls_since(before: Store, after: Store) -> list[Call]:
    return [call for call in after.calls[len(before.calls) :] if call.name == "shop"]


def rows_of(store: Store) -> set[int]:
    """Return the rows that are in the box or in its copy."""
    return {row for box in (store.boxes.get("shop"), store.copies.get("shop removal")) if box for row in box.rows}


def find_outcome(node: HostedNode, cls: str, store: Store) -> str:
    if any(f"{cls} 'shop' is halted" in each["message"] for each in node.call("dcm", "cluster_drift")["differences"]):
        return "halted"
    return "kept" if "shop" in store.boxes else "deleted"


def check_without_plan(before: Store, after: Store) -> None:
    """No story confirms a step twice, so the node may only begin one, or restore a box that is missing."""
    attempted = {call.method for call in before.calls if call.name == "shop" and call.method in DATA_STEPS}
    calls = calls_since(before, after)
    steps = [call.method for call in calls if call.method in DATA_STEPS]
    assert len(set(steps)) == len(steps), calls
    assert not attempted & set(steps) & {"undefine", "restore_original"}, calls
    assert not [call for call in calls if call.method == "restore_removal" and call.before], calls
    assert not [call for call in calls if call.method == "define"]
    assert after.copies["shop original"] == before.copies["shop original"]
    if "restore_original" in steps:  # The release's plan has marked that as irreversible.
        return
    assert rows_of(after) >= rows_of(before)
    if attempted:
        assert after.copies["shop removal"] == before.copies["shop removal"]


def check_declared_again(before: Store, after: Store, *, is_marked: bool) -> None:
    """The box is back with its data, and only a marked step has overwritten it."""
    box, copy = after.boxes["shop"], before.copies.get("shop removal")
    assert after.copies.get("shop removal") == copy
    if "shop" not in before.boxes or before.boxes["shop"].is_hidden:
        assert box.rows == copy.rows
    elif not is_marked:
        assert box.rows == before.boxes["shop"].rows


def has_remains_of_restore(store: Store) -> bool:
    """A box that a deletion has damaged does not count: it stays, since it may have rows that its copy lacks."""
    steps = [call.method for call in store.calls if call.name == "shop" and call.method in DATA_STEPS]
    return store.boxes["shop"].is_damaged and steps[-1] != "undefine" and not store.copies["shop removal"].is_damaged


@pytest.mark.parametrize("release", since(V0_9))
def test_a_halted_step_in_a_journal_is_read_whole(release: str, folder: Path) -> None:
    unpack(release, "restore_damaged", folder)
    data = next(folder.rglob("declared.journal")).read_bytes()
    records = decode_records(data)
    (step,) = [record.data_step for record in records["LocalBox"].values() if record.data_step]
    assert (step.key, step.is_restoring) == ({"Name": "shop"}, True)
    assert "the disk has failed" in step.problem
    assert is_journal_whole(data)


@pytest.mark.parametrize(("release", "image"), IMAGES)
def test_no_data_is_lost_and_a_declaration_brings_it_back(
    release: str, image: str, stores: dict[str, Store], node: HostedNode, folder: Path
) -> None:
    released = deepcopy(stores)
    outcomes = OUTCOMES | OUTCOMES_OF_0_8 if release == V0_8 else OUTCOMES
    is_forgotten = release == V0_8 and image.partition(".")[0] in FORGOTTEN_RESTORES
    node.clock.advance(SETTLE_SECONDS)
    with suppress(covey.Refused):  # There is no halted rollout.
        node.call("resources", "rollout_retry")
    node.clock.advance(SETTLE_SECONDS / 2)
    for cls in CLASSES:
        check_without_plan(released[cls], stores[cls])
        if image in outcomes:
            assert find_outcome(node, cls, stores[cls]) == outcomes[image], cls

    before = deepcopy(stores)
    (folder / "cluster.yaml").write_text(json.dumps(cluster_file({"other": "small", "shop": "small"})))
    applied = node.run(node.bus.cluster.apply(folder / "cluster.yaml", yes=True, if_reversible=False))
    marked = {row.cls for row in applied.node_changes or () if row.is_irreversible}
    for cls in CLASSES:
        check_declared_again(before[cls], stores[cls], is_marked=cls in marked)
        assert not has_remains_of_restore(stores[cls]) or is_forgotten
