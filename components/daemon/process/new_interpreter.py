"""Replaces a forked child by a new interpreter when it has inherited code of the plugin that it is to run.

Plugins in the entry-point group `covey` are imported before the fork. Without this, a controller or component in the
same package would keep its old code until the node restarts. So would a middleware, which would also lack any thread
that its package has started on import. A shipped plugin would get covey's libraries instead of its own.
"""

import json
import os
import sys
from pathlib import Path

from covey.components.system.prctl import die_with_parent
from covey.plugins import log_handlers
from covey.plugins.discovery import use_shipped
from covey.plugins.manager import PluginManager

from . import child, console


def is_needed(name: str, plugins: PluginManager, has_middleware: bool) -> bool:
    """Return whether code of the plugin behind a process name, or of its middleware, may already be imported."""
    if not child.is_plugin(name):
        return False
    with_hooks = {plugin.package for plugin in plugins.candidates("covey") if not plugin.is_built_in}
    group = "covey.controllers" if name.startswith("controller:") else "covey.components"
    for plugin in plugins.loadable(group):
        if plugin.name == name.removeprefix("controller:"):
            if plugin.is_built_in:
                return False
            if has_middleware and with_hooks:
                return True
            top_package = plugin.value.partition(":")[0].partition(".")[0]
            # A package with hooks may have been imported before the fork, under any of its module names.
            return plugin.package in with_hooks or top_package in sys.modules
    # It was installed later, or the component is not named after its entry point.
    return bool(with_hooks)


def replace_process(name: str, parent: int, endpoint: str, channel: int, log_file: Path, directory: str) -> None:
    """Continue as the process `name` in a new interpreter, with a shipped `directory` or "". Does not return."""
    os.setpgid(0, 0)
    os.set_inheritable(channel, True)
    os.set_inheritable(console.descriptor, True)
    if die_with_parent(parent):
        arguments = json.dumps([parent, endpoint, channel, str(log_file), sys.path, directory])
        log_settings = json.dumps([log_handlers.node_level(), console.descriptor])
        os.execv(sys.executable, [sys.executable, "-P", "-m", __name__, name, arguments, log_settings])
    sys.exit(1)


def _main() -> int:
    name = sys.argv[1]
    parent, endpoint, channel, log_file, inherited, directory = json.loads(sys.argv[2])
    # The parent's path lacks editable installs made since it started.
    sys.path[:] = dict.fromkeys([*inherited, *sys.path])
    os.set_inheritable(channel, False)
    level, console.descriptor = json.loads(sys.argv[3])
    log_handlers.set_node_level(level)
    os.set_inheritable(console.descriptor, not console.is_json())

    def work() -> None:
        use_shipped(directory)
        child.component_main(endpoint, PluginManager(), name)

    try:
        return child.run_child(name, parent, work, channel, Path(log_file))
    finally:
        child.begin_exit()


if __name__ == "__main__":
    sys.exit(_main())
