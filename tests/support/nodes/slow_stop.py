"""A plugin component that takes long to stop and extends its stop meanwhile."""

from pathlib import Path

from support.nodes.fake_components import put_component, source

_MAIN = """\
now = asyncio.get_running_loop().time
try:
    await context.ready(context.name)
    await asyncio.Event().wait()
finally:
    request = SITE / f"{context.local.node_name}.seconds"
    if request.exists():
        seconds, step = map(float, request.read_text().split())
        request.unlink()
        deadline = now() + seconds
        while now() < deadline:
            await context.extend_stop(step + 4)
            await asyncio.sleep(min(step, deadline - now()))
        await context.bus.call("registry", "put", key="/stopped", value=context.local.node_name)
        await context.bus.call("resources", "classes")
        members = (await context.bus.call("liveness", "status"))["view"]["members"]
        (state,) = [member["state"] for member in members if member["number"] == context.local.node]
        (SITE / f"{context.local.node_name}.result").write_text(state)
"""


class SlowStop:
    """Installs the component `slow` in the directory `site`."""

    def __init__(self, site: Path) -> None:
        self._site = site
        header = f"import pathlib\nSITE = pathlib.Path({str(site)!r})"
        put_component(site, "slow", source("slow", _MAIN, declare="stop_timeout=3", before=header))

    def delay(self, node: str, seconds: float, *, step: float = 1.0) -> None:
        """Make the next stop on a node take `seconds`, with an extension every `step` seconds."""
        (self._site / f"{node}.seconds").write_text(f"{seconds} {step}")

    def finished_as_member(self, node: str) -> bool:
        """Return whether the delayed stop ran to its end, with the node online and the core components working."""
        result = self._site / f"{node}.result"
        return result.exists() and result.read_text() == "online"
