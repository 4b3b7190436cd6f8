"""Plugin components on disk as pip leaves them, and ways to observe them on a node."""

import textwrap
from pathlib import Path
from typing import Any

from support.nodes.fake_packages import put_package

SERVE = """\
async with context.bus.serve(context.name, {"get": covey.verb()(lambda: VALUE)}):
    await context.ready(context.name)
    await asyncio.Event().wait()
"""
"""The body of a `main` that works: its method `get` returns `VALUE`."""


def source(name: str, main: str = SERVE, *, needs: tuple[str, ...] = (), declare: str = "", before: str = "") -> str:
    """Return a module with a component that offers the function `name`. `declare` adds arguments to its declaration."""
    return f"""\
import asyncio, os, sys, time
import covey
VALUE = 1
{textwrap.dedent(before)}

@covey.hookimpl
def covey_component():
    offers = {{{name!r}: {("registry.writes", *needs)!r}}}
    return covey.Component({name!r}, "For tests.", "covey_{name}:main", offers, {declare})

async def main(context):
{textwrap.indent(textwrap.dedent(main), "    ")}
"""


def put_component(site: Path, name: str, text: str, *, hooks: bool = False) -> Path:
    """Install a component and return its module. With `hooks`, the package also has a plugin in the group `covey`."""
    files = {
        f"covey_{name}/__init__.py": text,
        f"covey_{name}/hooks.py": "import covey\n@covey.hookimpl\ndef covey_commands(): return []\n",
    }
    put_package(site, f"covey-{name}", files, {})
    entries = f"[covey.components]\n{name} = covey_{name}\n" + f"[covey]\n{name} = covey_{name}.hooks\n" * hooks
    (site / f"covey_{name}-1.2.dist-info" / "entry_points.txt").write_text(entries)
    return site / f"covey_{name}" / "__init__.py"


def states(plugins: list[dict[str, Any]]) -> dict[str, str]:
    """Return `STATE: REASON` by name for the third-party components and controllers in a result of `dcm.plugins`."""
    third_party = [plugin for plugin in plugins if plugin["package"] != "covey" and plugin["group"] != "covey"]
    return {plugin["name"]: f"{plugin['state']}: {plugin['reason']}".removesuffix(": ") for plugin in third_party}
