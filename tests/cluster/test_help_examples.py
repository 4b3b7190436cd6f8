"""One example from the `--help` of each command runs as a real process, and has the expected exit code.

The scripts in `help_examples/` have the examples word for word, between the lines that prepare for them. A script ends
at its first failure. `support/nodes/shell.py` defines the functions that they call.
"""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.command_tree import LEAVES, parse
from support.failover.devices import Devices
from support.nodes.shell import Shell, temporary_shell

SCRIPTS = Path(__file__).with_name("help_examples")

NOT_RUN = {
    "covey node restart": "It restarts a systemd unit of the host. Long suite `ha` runs it on hosts of its own.",
}
"""The commands that have no example in a script, with the reason."""

STAND_INS = {
    "10.0.0.2": "$JOINING_ADDRESS",
    "10.1.0.": "127.77.0.",
    "5f1c09e2b7a4": "$RUN_ID",
    "000000000000002a": "$LEASE_ID",
    "covey web": "covey web --listen 127.0.0.1:0",
}
"""What runs in place of the ids that examples make up, and of addresses that are not the test's own."""


def scripts_in(directory: str) -> list[Path]:
    return sorted((SCRIPTS / directory).glob("*.sh"))


def run_script(shell: Shell, script: Path) -> None:
    text = script.read_text()
    for written, stand_in in STAND_INS.items():
        text = text.replace(written, stand_in)
    shell.check(f"set -x\n{text}")


@pytest.fixture(scope="module")
def lab() -> Iterator[Shell]:
    with temporary_shell() as shell:
        Devices(shell.directory)
        shell.check("covey lab up --nodes 3 --isolation inline --detach")
        yield shell


def test_every_command_has_an_example_in_a_script_or_a_reason() -> None:
    scripts = [*scripts_in("shared_lab"), *scripts_in("own_directory")]
    wrappers = re.compile(r"^(exits \d+|follow '[^']*' \d+) | &$")
    lines = {wrappers.sub("", line) for script in scripts for line in script.read_text().splitlines()}
    examples = lines & {example for command in LEAVES.values() for example in command.examples}
    commands = {context.command_path for example in examples for context in parse(example)}
    assert LEAVES.keys() - commands == NOT_RUN.keys()


@pytest.mark.cluster
@pytest.mark.xdist_group("help-examples")
@pytest.mark.parametrize("script", scripts_in("shared_lab"), ids=lambda script: script.stem)
def test_examples_run_in_a_shared_lab(lab: Shell, script: Path) -> None:
    """Each of these scripts leaves all three nodes online."""
    run_script(lab, script)


@pytest.mark.extended
@pytest.mark.cluster
@pytest.mark.parametrize("script", scripts_in("own_directory"), ids=lambda script: script.stem)
def test_examples_run_in_an_empty_directory(script: Path) -> None:
    with temporary_shell() as shell:
        run_script(shell, script)
