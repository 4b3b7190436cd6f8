"""Commands must start quickly. The tests check which modules are imported, since timing would be flaky."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from covey.errors import NoDaemon

HEAVY_MODULES = {
    "zmq",
    "msgspec",
    "pydantic",
    "rich",
    "psutil",
    "yaml",
    "lz4",
    "pluggy",
    "asyncio",
    "ssl",
    "importlib.metadata",
}
OPERATIONS = "covey.components.operations"
SMALL_MODULES = {
    "covey.bus",
    "covey.bus.routine",
    "covey.components",
    "covey.components.client",
    "covey.components.client.built_in",
    "covey.components.client.routine_calls",
    "covey.components.system",
    "covey.components.system.operating_system",
    OPERATIONS,
    *(f"{OPERATIONS}.{name}" for name in ("hazards", "node_numbers", "operation", "waiting")),
}
"""The small modules that most commands need. Their own imports are subject to the tests."""
PROGRAM = """
import json, sys
from covey.cli import main
try:
    main(sys.argv[1:])
except SystemExit as end:
    assert end.code in (0, None), end.code
print("LOADED " + json.dumps(sorted(sys.modules)))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "words",
    [
        ["--help"],
        ["tap", "--help"],
        ["registry", "get", "--help"],
        ["lab", "up", "--help"],
        ["node", "--help"],
        ["cluster", "--help"],
    ],
)
def test_help_loads_nothing_heavy(words: list[str]) -> None:
    # -S and -I would hide the installed package. The editable install imports none of these modules.
    process = subprocess.run([sys.executable, "-P", "-c", PROGRAM, *words], capture_output=True, text=True, check=True)
    loaded = set(json.loads(process.stdout.rpartition("LOADED ")[2])) - SMALL_MODULES
    assert "Usage: covey" in process.stdout
    assert not loaded & HEAVY_MODULES
    loaded = {name for name in loaded if not name.startswith("covey.bus.text")}
    assert not {name for name in loaded if name.startswith(("covey.bus", "covey.components", "covey.controllers"))}


def test_root_imports_only_the_requested_command_group() -> None:
    process = subprocess.run(
        [sys.executable, "-P", "-c", PROGRAM, "group", "--help"], capture_output=True, text=True, check=True
    )
    modules = {name for name in json.loads(process.stdout.rpartition("LOADED ")[2]) if name.startswith("covey.cli.")}
    assert "covey.cli.cluster.group" in modules
    assert not modules & {"covey.cli.tap", "covey.cli.registry.commands", "covey.cli.lab.commands"}


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", ["registry get /app/a", "registry put /app/a 1", "cluster status", "node ls", "resource ls Host"]
)
def test_a_query_loads_only_the_bus_client(command: str, tmp_path: Path) -> None:
    """Without a daemon, a command still loads all that it needs to connect and to print."""
    program = PROGRAM.replace("(0, None)", f"({NoDaemon.exit_code},)")
    words = ["--state", str(tmp_path), *command.split()]
    output = subprocess.check_output([sys.executable, "-P", "-c", program, *words], text=True)
    loaded = set(json.loads(output.rpartition("LOADED ")[2])) - SMALL_MODULES - {f"{OPERATIONS}.overview"}
    assert loaded & HEAVY_MODULES == {"asyncio", "ssl", "zmq", "msgspec", "lz4"}
    assert not loaded & {"difflib", "fractions"}
    heavy = {name for name in loaded if name.startswith(("covey.components.", "covey.config.loading"))}
    shared = tuple(f"covey.components.{package}" for package in ("interfaces", "records", "policy"))
    assert not {name for name in heavy if not name.startswith(shared)}


@pytest.mark.parametrize(("before", "frozen"), [("pass", True), ("import covey.plugins.manager", False)])
def test_imports_are_frozen_only_before_plugins_can_be_loaded(before: str, frozen: bool) -> None:
    program = f"""
import gc
from covey.cli.core.imports import permanent_imports
{before}
initial = gc.get_freeze_count()
with permanent_imports():
    import colorsys
print(gc.isenabled(), gc.get_freeze_count() > initial)
"""
    assert subprocess.check_output([sys.executable, "-P", "-c", program], text=True) == f"True {frozen}\n"


@pytest.mark.slow
def test_reading_the_sources_of_a_cluster_file_needs_no_models() -> None:
    program = f"import sys; from {OPERATIONS}.sources import Sources; Sources(*sys.argv[1:]); print(*sys.modules)"
    text = "resources: {motd: {class: File, values: {Content: {source: motd}}}}"
    loaded = subprocess.check_output([sys.executable, "-P", "-c", program, text, "-"], text=True).split()
    assert "yaml" in loaded and "pydantic" not in loaded
    text = "resources: {motd: {class: File, values: {Content: hello}}}"
    assert "yaml" not in subprocess.check_output([sys.executable, "-P", "-c", program, text, "-"], text=True).split()
