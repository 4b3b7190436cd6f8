"""No command drops a repeated option silently."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import pytest
from covey.cli.core.repeats import warn_of_repeats
from covey.cli.root import root
from support.liveness.results import liveness_status


def walk_commands(command: click.Command, path: list[str]) -> Iterator[tuple[list[str], click.Command]]:
    yield path, command
    subcommands = dict(getattr(command, "verbs", {}))
    if isinstance(command, click.Group):
        context = click.Context(command)
        subcommands = {name: command.get_command(context, name) for name in command.list_commands(context)}
    for name, subcommand in subcommands.items():
        yield from walk_commands(subcommand, [*path, name])


@pytest.mark.slow
def test_every_option_of_every_command_accumulates_or_warns(capsys: pytest.CaptureFixture[str]) -> None:
    def warnings(*words: str) -> list[str]:
        warn_of_repeats(click.Context(root, info_name="covey"), words)
        return capsys.readouterr().err.splitlines()

    warned = 0
    for path, command in walk_commands(root, []):
        for option in command.params:
            if not isinstance(option, click.Option) or option.multiple or option.count:
                continue
            if option.is_flag:
                first, second = option.opts[:1], option.secondary_opts[:1]
            else:
                first, second = ([option.opts[0], *[value] * option.nargs] for value in "ab")
            assert warnings(*path, *first, *first) == []
            if second:
                [line] = warnings(*path, *first, *second)
                assert line.startswith("warning: ") and max(option.opts, key=len) in line, (path, line)
                warned += 1
    assert warned > 500


@pytest.fixture
def plugin(monkeypatch: pytest.MonkeyPatch) -> None:
    @click.group()
    @click.argument("site")
    def backup(site: str) -> None:
        pass

    @backup.command()
    @click.option("-t", "--to")
    @click.option("--level", is_flag=False, flag_value="fast")
    @click.option("--verify/--no-verify")
    @click.option("--full", "mode", flag_value="full")
    @click.option("--delta", "mode", flag_value="delta")
    @click.option("--tag", multiple=True)
    @click.option("-v", count=True)
    @click.argument("rest", nargs=-1)
    def start(**parameters: Any) -> None:
        click.echo(f"{parameters['to']} {parameters['tag']} {parameters['v']} {parameters['rest']}")
        click.echo(f"{parameters['level']} {parameters['verify']} {parameters['mode']}")

    monkeypatch.setattr(root, "_plugins", {"backup": backup})


@pytest.mark.parametrize(
    ("words", "last", "warning"),
    [
        ("--to a --to b", "--to b", "--to is given different values"),
        ("--to a --to b --to a", "--to a", "--to is given different values"),
        ("-ta x --to=b", "x --to b", "--to is given different values"),
        ("-vta -vtb", "-vv --to b", "--to is given different values"),
        ("--level --level slow", "--level slow", "--level is given different values"),
        ("--no-verify --verify", "--verify", "--verify and --no-verify conflict"),
        ("--full --delta", "--delta", "--full and --delta conflict"),
    ],
)
@pytest.mark.usefixtures("plugin")
def test_the_last_value_wins_in_plugin_commands(words: str, last: str, warning: str, covey: Any) -> None:
    repeated, single = (covey("backup", "paris", "start", *line.split()) for line in (words, last))
    assert (repeated.exit_code, repeated.stdout) == (0, single.stdout)
    assert warning in repeated.stderr and single.stderr == ""


@pytest.mark.usefixtures("plugin")
def test_values_that_could_be_secrets_are_not_printed(covey: Any) -> None:
    result = covey("backup", "paris", "start", "--to", "hunter1", "--to", "hunter2")
    assert "--to" in result.stderr and "hunter" not in result.stderr


@pytest.mark.usefixtures("plugin")
def test_equal_values_and_accumulating_options_do_not_warn(covey: Any) -> None:
    result = covey(*["backup", "x", "start", "-t", "a", "--to=a", "--tag", "1", "--tag", "2", "-vv", "--", "--to", "b"])
    assert (result.stdout, result.stderr) == ("a ('1', '2') 2 ('--to', 'b')\nNone False None\n", "")


@pytest.mark.parametrize(
    "line",
    [
        "--state a liveness status --state b",
        "--state a --state b liveness status",
        "liveness status --state b --state a --state b",
    ],
)
def test_the_last_global_option_wins_at_any_level(line: str, covey: Any, bus: Any) -> None:
    bus.responses["liveness", "status"] = liveness_status()
    same = covey("--state", "a", "liveness", "status", "-o", "json", "--state", "a")
    assert (same.exit_code, same.stderr) == (0, "")
    other = covey(*line.split(), "-o", "json")
    assert (other.exit_code, bus.state) == (0, Path("b"))
    assert other.stderr == "warning: --state 'b' overrides the earlier --state 'a'\n"


def test_the_last_hop_count_for_a_subnet_wins(covey: Any, bus: Any) -> None:
    subnet = {"id": "1", "name": "front", "prefix": "10.0.0.0/24", "network": "default", "hops": {}}
    bus.responses["dcm", "subnet_modify"] = subnet
    result = covey("subnet", "modify", "front", "--hops", "back=3", "--hops", "back=4")
    assert (result.exit_code, result.stderr) == (0, "warning: --hops back=4 overrides the earlier --hops back=3\n")
    assert bus.calls[-1][2]["hops"] == {"back": 4}
