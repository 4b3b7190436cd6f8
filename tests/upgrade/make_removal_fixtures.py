"""Record a node at each point of the removals and restorations of a restorable resource. Run it with a release:

    PYTHONPATH=tests .venv/release-4ec2c47/bin/python tests/upgrade/make_removal_fixtures.py \\
        tests/upgrade/fixtures/4ec2c47/removals.tar.xz

Each story happens to the box `shop` of both classes in boxes.py, while a client writes to it. An *image* is what a
crash would leave: the state directory with the journal and the registry, and the controllers' boxes and copies. The
last image of a story has its name. Those named STORY.N follow a write of a journal, in a state that none before had.
removals.txt lists them, so that tests are collected without unpacking the archive.
"""

import json
import shutil
import sys
import tarfile
import tempfile
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec
from covey.components.daemon.process.test_harness import Clock, HostedNode
from covey.components.management.declared.node.execution.journal import Journal
from upgrade.boxes import CLASSES, Box, Fault, LocalBoxes, Store, cluster_file, install, running_node
from upgrade.recording import without_owner

BEFORE_SHOP = 1
WITH_SHOP = 2
"""The versions of the settings with which each story begins."""

GUARDED = {"rollout": {"at_once": "all", "timeout": "10m"}}


class Admin:
    """Confirms every plan with `--undefine`. A client writes after each step."""

    def __init__(self, node: HostedNode) -> None:
        self.node = node
        self.pause_seconds = 15

    def fail(self, **faults: Fault) -> None:
        LocalBoxes.faults = {f"{method} shop": fault for method, fault in faults.items()}

    def apply(self, keys: dict[str, Any] | None = None, **sizes: str) -> None:
        self._confirm("cluster_apply", text=json.dumps(cluster_file(sizes, **keys or {})), prune=True)

    def prune(self, other: str = "small", **faults: Fault) -> None:
        """Drop `shop`. Another size for `other` makes the turn one that is undone if it fails."""
        self.fail(**faults)
        self.apply(other=other)

    def roll_back(self, version: int, **faults: Fault) -> None:
        self.fail(**faults)
        self._confirm("cluster_rollback", version=version)

    def keep(self) -> None:
        for cls in CLASSES:
            self.node.call("resources", "keep", cls=cls, key="shop")
        self._pass_time()

    def _confirm(self, method: str, **arguments: Any) -> None:
        rows = self.node.call("dcm", method, plan=True, **arguments)["node_changes"]
        released = [(row["class"], row["key"], row["nodes"][0]) for row in rows if row["action"] == "release"]
        self.node.call("dcm", method, undefine=released, **arguments)
        self._pass_time()

    def _pass_time(self) -> None:
        self.node.clock.advance(self.pause_seconds)
        for store in LocalBoxes.stores.values():
            store.write("shop")


def confirm_only(admin: Admin) -> None:
    admin.pause_seconds = 0
    admin.prune()


def keep_refused(admin: Admin) -> None:
    admin.prune(undefine="refuse")
    admin.keep()


def roll_back_refused(admin: Admin) -> None:
    admin.prune(undefine="refuse")
    admin.roll_back(WITH_SHOP, undefine="refuse")


def retry_refused(admin: Admin) -> None:
    admin.prune(undefine="refuse")
    admin.fail()
    admin.node.clock.advance("1m")


def declare_again(admin: Admin, **faults: Fault) -> None:
    admin.prune()
    admin.roll_back(WITH_SHOP, **faults)


def roll_back_damaged(admin: Admin) -> None:
    declare_again(admin, restore_removal="damage")
    admin.roll_back(WITH_SHOP + 1, restore_removal="damage")


def release_damaged(admin: Admin) -> None:
    declare_again(admin, restore_removal="damage")
    admin.node.call("dcm", "cluster_rollback", version=WITH_SHOP + 1)
    admin.node.clock.advance("15s")


def undo_restoration(admin: Admin, **faults: Fault) -> None:
    admin.prune()
    admin.fail(**faults)
    admin.apply(GUARDED, shop="small", other="invalid")


STORIES: dict[str, Callable[[Admin], None]] = {
    "deletion_waiting": confirm_only,
    "save_refused": lambda admin: admin.prune(save_removal="refuse"),
    "save_unanswered": lambda admin: admin.prune(save_removal="hang_afterwards"),
    "deletion_postponed": lambda admin: admin.prune(undefine="postpone"),
    "deletion_refused": lambda admin: admin.prune(undefine="refuse"),
    "deletion_damaged": lambda admin: admin.prune(undefine="damage"),
    "deletion_left_remains": lambda admin: admin.prune(undefine="hide"),
    "deletion_unanswered": lambda admin: admin.prune(undefine="hang"),
    "deletion_done_unanswered": lambda admin: admin.prune(undefine="hang_afterwards"),
    "deleted": lambda admin: admin.prune(),
    "deleted_by_retry": retry_refused,
    "deletion_kept": keep_refused,
    "deletion_rolled_back": roll_back_refused,
    "undo_of_refusal_unanswered": lambda admin: admin.prune("large", undefine="refuse", restore_removal="hang"),
    "undo_of_refusal_refused": lambda admin: admin.prune("large", undefine="refuse", restore_removal="refuse"),
    "undo_of_refusal_done": lambda admin: admin.prune("large", undefine="refuse"),
    "undo_unanswered": lambda admin: admin.prune("invalid", restore_removal="hang"),
    "undo_done_unanswered": lambda admin: admin.prune("invalid", restore_removal="hang_afterwards"),
    "undo_damaged": lambda admin: admin.prune("invalid", restore_removal="damage"),
    "undone": lambda admin: admin.prune("invalid"),
    "restore_refused": lambda admin: declare_again(admin, restore_removal="refuse"),
    "restore_unanswered": lambda admin: declare_again(admin, restore_removal="hang"),
    "restore_done_unanswered": lambda admin: declare_again(admin, restore_removal="hang_afterwards"),
    "restore_damaged": lambda admin: declare_again(admin, restore_removal="damage"),
    "restore_damaged_and_released": release_damaged,
    "restore_damaged_and_rolled_back": roll_back_damaged,
    "restored": declare_again,
    "undo_of_restore_refused": lambda admin: undo_restoration(admin, undefine="refuse"),
    "undo_of_restore_done": undo_restoration,
    "original_refused": lambda admin: admin.roll_back(BEFORE_SHOP, restore_original="refuse"),
    "original_damaged": lambda admin: admin.roll_back(BEFORE_SHOP, restore_original="damage"),
    "original_unanswered": lambda admin: admin.roll_back(BEFORE_SHOP, restore_original="hang_afterwards"),
    "original_restored": lambda admin: admin.roll_back(BEFORE_SHOP),
}


def save_image(state: Path, target: Path) -> None:
    temporary_files = ".*"  # Another thread may be about to rename one.
    shutil.copytree(state, target / "n1", ignore=shutil.ignore_patterns("run", "logs", temporary_files))
    (target / "stores.json").write_bytes(msgspec.json.encode(LocalBoxes.stores))
    for path in target.rglob("*"):
        assert path.is_dir() or bytes(state.parent) not in path.read_bytes(), path


def summarize(journal: Journal) -> str:
    """Return what tells the states of `shop` apart: its record's fields that are set, and whether the box exists."""
    summary = []
    for cls, records in journal.records.items():
        for record in records.values():
            if "shop" in record.name:
                fields = msgspec.to_builtins(record)
                state = fields.get("state", {})
                box = LocalBoxes.stores[cls].boxes.get("shop")
                summary += [cls, *fields, state.get("type"), *state, type(record.undo), box and box.is_damaged]
    return str(summary)


def record_story(name: str, directory: Path, images: Path, seen: set[str]) -> None:
    """`shop` exists before it is declared, so that covey adopts it and keeps its original."""
    stores = {cls: Store({"shop": Box("tiny", (1, 2))}) for cls in CLASSES}
    state, save = directory / name, Journal.save

    async def save_with_image(journal: Journal) -> str:
        problem = await save(journal)
        if (summary := summarize(journal)) not in seen:
            seen.add(summary)
            save_image(state, images / f"{name}.{len(seen)}")
        return problem

    with closing(Clock()) as clock, running_node(clock, state, stores) as node:
        node.call("dcm", "cluster_define", name="lab")
        clock.advance("5s")
        admin = Admin(node)
        admin.apply(other="small")
        admin.apply(other="small", shop="small")
        with patch.object(Journal, "save", save_with_image):
            STORIES[name](admin)
        save_image(state, images / name)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="cv") as folder, tarfile.open(sys.argv[1], "w:xz") as archive:
        install(Path(folder) / "site")
        sys.path.append(f"{folder}/site")
        summaries: set[str] = set()
        for story in STORIES:
            record_story(story, Path(folder), Path(folder) / "images", summaries)
        for image in sorted(Path(folder).glob("images/*")):
            archive.add(image, image.name, filter=without_owner)
        names = [member.name for member in archive.getmembers() if "/" not in member.name]
        Path(sys.argv[1]).with_name("removals.txt").write_text("\n".join(names) + "\n")
