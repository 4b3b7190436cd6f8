"""Declared files: edits by hand, and the promises that invalid content is never in place and a secret never shown."""

import asyncio
import gzip
import json
import math
from contextlib import suppress
from pathlib import Path
from typing import Any

from explore.host import BROKEN
from explore.sites import NODES
from explore.steps import step
from explore.world import Area

from .declared import Declared

FILES = ("page", "upstreams")
MAX_MISSING_SECONDS = 30.0


class Files(Area):
    async def set_up(self) -> None:
        self.world.spawn(self._follow_pages())

    def _path(self, node: str, name: str) -> Path:
        return self.world.hosts[node].directory / "files" / name

    @step("files", weight=4, node=NODES, name=FILES, how=("append", "delete", "link"))
    async def edit_file_by_hand(self, node: str, name: str, how: str) -> None:
        path = self._path(node, name)
        self.world.area(Declared).touched.mark([node])
        if how == "append" and path.is_file():
            with path.open("a") as file:
                file.write("edited by hand\n")
        elif how != "append":
            path.unlink(missing_ok=True)
        if how == "link":
            with suppress(FileExistsError):
                path.symlink_to("nowhere")

    @step("files")
    async def change_password(self) -> None:
        self.world.area(Declared).touched.mark(NODES)
        self.world.site.change_password()

    @step("files", weight=2, node=NODES)
    async def look_for_secrets(self, node: str) -> None:
        """Run the commands that show the most. `World.covey` searches the output of every command."""
        world, path = self.world, self._path(node, "upstreams")
        bundle = world.site.folder / "bundle.tar.gz"
        bundle.unlink(missing_ok=True)
        for line in (
            f"resource run File {path} Diff",
            "resource ls File",
            "cluster drift",
            "doctor",
            f"support-bundle {bundle.name} --include-output",
        ):
            await world.covey(line, node)
        if bundle.exists():
            world.check_for_secrets("bundle", gzip.decompress(bundle.read_bytes()).decode(errors="replace"))

    @step("files", node=NODES, flaw=("directory", "owner", "restart"))
    async def plan_flawed_file(self, node: str, flaw: str) -> None:
        """A plan in which a node would write the file must warn of the flaw, or say that it could not check."""
        world = self.world
        entry: dict[str, Any] = {"class": "File", "nodes": [node], "values": {"Path": str(self._path(node, "flawed"))}}
        if flaw == "directory":
            entry["values"]["Path"] += "/file"
        elif flaw == "owner":
            entry["values"]["Owner"] = "nobody-at-all"
        else:
            entry["on_change"] = [{"class": "Service", "key": "covey", "action": "Restart"}]
        (world.site.folder / "flawed.yaml").write_text(json.dumps({"covey": 1, "resources": {"flawed": entry}}))
        outcome = await world.covey("cluster apply flawed.yaml --plan")
        if outcome.code != 0:
            return
        is_written = any((row["name"], row["action"]) == ("flawed", "define") for row in outcome.data["node_changes"])
        is_warned = any("resources/flawed" in warning for warning in outcome.warnings)
        if flaw == "restart" or (is_written and not is_warned):
            world.report("plan-hides-flaw", f"the plan accepts a file with a wrong {flaw} on {node}")

    async def _follow_pages(self) -> None:
        """`Validate` checks a copy, so the broken page is never in place. A host keeps a page that is declared."""
        world, seen_at = self.world, {}
        while True:
            await asyncio.sleep(0.5)
            for name, host in world.hosts.items():
                texts = [host.read(str(self._path(name, each))) for each in ("page", "page.moved")]
                if BROKEN in "".join(filter(None, texts)):
                    world.report("invalid-file-in-place", f"{name} has the page that its validation rejects")
                if "page" not in world.settings.get("resources", {}):
                    seen_at.clear()
                elif any(texts):
                    seen_at[name] = world.now()
                elif world.now() > seen_at.get(name, math.inf) + MAX_MISSING_SECONDS:
                    missing_since = seen_at.pop(name)
                    if world.area(Declared).is_undisturbed_since(missing_since):
                        world.report("renamed-file-lost", f"{name} has the page under neither of its paths")

    async def check(self) -> None:
        self.world.tags |= {"upstreams"} & self.world.settings.get("resources", {}).keys()

    async def wind_down(self) -> None:
        """Search the logs, the backups and the nodes' state, apart from the private copies of files."""
        site = self.world.site
        if "upstreams" not in self.world.tags:
            return
        stored = [path for node in site.nodes.values() for path in node.state.rglob("*") if "saved" not in path.parts]
        for path in [*site.logs(), *site.folder.glob("**/*.backup"), *stored]:
            with suppress(OSError):
                if path.is_file():
                    self.world.check_for_secrets(path.name, path.read_bytes().decode("latin-1"))
