"""A node that 0.8.0 has left at any point of a removal loses no data. make_removal_fixtures.py writes the images.

The controllers no longer fail, so each call that the node repeats takes effect.
"""

from __future__ import annotations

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
from upgrade.boxes import CLASSES, Call, Store, cluster_file, install, running_node
from upgrade.releases import FIXTURES, V0_8

pytestmark = pytest.mark.slow

ARCHIVE = FIXTURES / V0_8 / "removals.tar.xz"
IMAGES = ARCHIVE.with_name("removals.txt").read_text().split()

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
    "restore_damaged_and_released": "kept",
    "undo_of_restore_refused": "kept",
    "original_damaged": "halted",
}
"""What becomes of the box without a new plan. The other images differ less, and belong to the extended tests."""

FORGOTTEN_RESTORES = ("undo_damaged", "restore_damaged_and_released")
"""The stories in which the release drops its record of a failed restore. The box then looks like one that somebody has
created by hand, so a declaration adopts it, and the copy stays."""

DATA_STEPS = ("undefine", "restore_removal", "restore_original")

SETTLE_SECONDS = 30
"""Long enough for the lock of the release's actor to expire, and for several retries."""


@pytest.fixture
def stores(image: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Store]:
    """What the controllers have in an image, after a client has written some more. The image is now in `folder`."""
    subprocess.run(["tar", "-xpf", ARCHIVE, "-C", folder, "--strip-components=1", image], check=True)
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


@pytest.mark.parametrize(
    "image", [pytest.param(image, marks=() if image in OUTCOMES else pytest.mark.extended) for image in IMAGES]
)
def test_no_data_is_lost_and_a_declaration_brings_it_back(
    image: str, stores: dict[str, Store], node: HostedNode, folder: Path
) -> None:
    released = deepcopy(stores)
    node.clock.advance(SETTLE_SECONDS)
    with suppress(covey.Refused):  # There is no halted rollout.
        node.call("resources", "rollout_retry")
    node.clock.advance(SETTLE_SECONDS / 2)
    for cls in CLASSES:
        check_without_plan(released[cls], stores[cls])
        if image in OUTCOMES:
            assert find_outcome(node, cls, stores[cls]) == OUTCOMES[image], cls

    before = deepcopy(stores)
    (folder / "cluster.yaml").write_text(json.dumps(cluster_file({"other": "small", "shop": "small"})))
    applied = node.run(node.bus.cluster.apply(folder / "cluster.yaml", yes=True))
    marked = {row.cls for row in applied.node_changes or () if row.is_irreversible}
    for cls in CLASSES:
        check_declared_again(before[cls], stores[cls], is_marked=cls in marked)
        assert not has_remains_of_restore(stores[cls]) or image.partition(".")[0] in FORGOTTEN_RESTORES
