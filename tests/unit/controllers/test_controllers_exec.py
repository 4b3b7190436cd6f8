"""The `exec` controller, with description files and real commands."""

import os
import shutil
import sys
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from covey.controllers.api.base import Failed, Node, Resource
from covey.controllers.builtin.exec import Exec
from covey.controllers.builtin.exec.description import read_exec_file
from covey.controllers.commands import subprocesses
from covey.controllers.runtime.options import check_referenced_files, create_controller, options_model
from covey.errors import PluginError
from covey.testing import check_controller
from pydantic import BaseModel

# --- the files ----------------------------------------------------------------------------------------------

HEAD = """covey: 1
controller: exec
classes:
  Raid:
    version: 1
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent}
      Level: {type: string, kind: persistent, default: raid1}
      Used: {type: uint64, kind: dynamic, unit: By}
      Code: {type: int32, kind: dynamic, default: 0}
"""
ACTIONS = """    actions:
      Check: {arguments: {Hard: {type: bool, default: false}}, result: {Said: {type: string}}, deadline: 1m}
"""
EXEC = """    exec:
      resources: [{Name: md 0}]
      command: [sh, -c, 'echo Used=12KiB']
"""

Write = Callable[..., Path]


@pytest.fixture
def write(tmp_path: Path) -> Write:
    def write_file(text: str, name: str = "raid.yaml") -> Path:
        (tmp_path / name).write_text(text)
        return tmp_path / name

    return write_file


@pytest.mark.parametrize(
    ("text", "line", "column", "expected_text"),
    [
        (HEAD, 4, 3, "is missing 'exec'"),
        (HEAD + "    exec: {command: [x]}\n", 12, 5, "exactly one of 'resources' and 'discover'"),
        (HEAD + "    exec: {resources: [{Name: a}]}\n", 12, 5, "'Used' is dynamic, so 'command' is required"),
        (HEAD + EXEC.replace("{Name: md 0}", "{Level: x}"), 13, 19, "key attribute 'Name' is missing"),
        (HEAD + EXEC.replace("md 0}", "a, Usd: 1}"), 13, 29, "'Usd' is not declared"),
        (HEAD + EXEC.replace("sh,", "'',"), 14, 16, "a command must start with a program"),
        (HEAD + EXEC.replace("12KiB", "{key.Nam}"), 14, 25, "unknown placeholder {key.Nam}"),
        (HEAD + EXEC + "      format: values2\n", 15, 15, "'format' cannot be 'values2'"),
        (HEAD + EXEC + "      map: {Usd: x}\n", 15, 13, "'Usd' is not declared"),
        (HEAD + EXEC + "      format: openmetrics\n      map: {Used: 'a b'}\n", 16, 19, "'a b' is not a valid metric"),
        (HEAD + EXEC + "      exit: Level\n", 15, 13, "'Level' is not a dynamic attribute"),
        (HEAD + EXEC + "      timeout: 5\n", 15, 16, "a duration needs a unit"),
        (HEAD + EXEC + "      actions: {Reset: [x]}\n", 15, 17, "'Reset' is not declared under 'actions'"),
        (HEAD + ACTIONS + EXEC, 13, 7, "the action 'Check' has no command"),
        (HEAD + ACTIONS + EXEC + "      actions: {Check: ['{Hrd}']}\n", 17, 25, "unknown placeholder {Hrd}"),
        (HEAD.replace("key: [Name]", "key: [Nam]") + EXEC, 6, 11, "which is not declared under 'attributes'"),
    ],
)
def test_file_errors_are_reported_with_positions(
    write: Write, text: str, line: int, column: int, expected_text: str
) -> None:
    description, findings = read_exec_file(write(text))
    assert description is None
    (match,) = [finding for finding in findings if expected_text in finding.message]
    assert (match.line, match.column) == (line, column)


def test_an_invalid_file_is_skipped_and_reported(write: Write) -> None:
    folder = write(HEAD + EXEC).parent
    write(HEAD + EXEC, "again.yaml")
    write(HEAD.replace("uint64", "uint65") + EXEC, "bad.yaml")
    with pytest.raises(PluginError, match="unknown attribute type 'uint65'"):
        create_controller(Exec, {"files": ["bad.yaml"]}, folder).describe()
    controller = create_controller(Exec, {"files": ["raid.yaml", "again.yaml", "bad.yaml"]}, folder)
    assert [list(item["classes"]) for item in controller.describe()] == [["Raid"]]
    skipped, found = controller.discover()
    assert found.key == {"Name": "md 0"}
    assert "bad.yaml:10:20: unknown attribute type 'uint65'" in skipped.reason
    assert f"{folder}/again.yaml: the class Raid is already defined in another file" in skipped.reason
    with pytest.raises(AssertionError, match="uint65"):
        check_controller(Exec, {"files": ["raid.yaml", "bad.yaml"]}, folder)
    assert create_controller(Exec).describe() == {}
    (item,) = check_referenced_files(options_model(Exec) or BaseModel, {"files": ["raid.yaml", "bad.yaml"]}, folder)
    assert (item.file, item.line) == (str(folder / "bad.yaml"), 10), "`covey config check` reports the error too"


# --- running ------------------------------------------------------------------------------------------------


def test_class_is_discovered_read_and_operated_through_commands(write: Write, monkeypatch: pytest.MonkeyPatch) -> None:
    run = """      map: {Used: used}
      format: nagios
      exit: Code
      actions: {Check: [sh, -c, 'echo "Said=\\"$1 $COVEY_NODE $COVEY_CLUSTER $HERE\\""', sh, '{key.Name}={Hard}']}
"""
    script = "      command: [./check, '{key.Name}']\n"
    file = write(HEAD + ACTIONS + EXEC[: EXEC.index("      command")] + script + run)
    check = file.with_name("check")
    check.write_text('#!/bin/sh\necho "RAID $1 $COVEY_KEY_Name|used=12KB;1;2 x=1"\nexit 2\n')
    check.chmod(0o755)
    monkeypatch.setenv("HERE", "not passed on")
    (resource_row,) = check_controller(Exec, {"files": ["raid.yaml"]}, file.parent)
    assert resource_row["key"] == {"Name": "md 0"}
    assert resource_row["attributes"] == {"Used": 12 * 1024, "Code": 2}
    controller = create_controller(Exec, {"files": [str(file)]}, node=Node(3, "n3", "lab"))
    controller.describe()
    resource = Resource("Raid", {"Name": "md 0"}, "x")
    assert controller.run(resource, "Check", {"Hard": True}) == {"Said": "md 0=true 3 lab "}
    check.write_text("#!/bin/sh\necho gone wrong >&2; echo more >&2; exit 4\n")
    file.write_text(file.read_text().replace("      exit: Code\n", ""))
    reloaded = create_controller(Exec, {"files": [str(file)]})
    reloaded.describe()
    with pytest.raises(Failed, match=r"^\./check: exit code 4: gone wrong$"):
        reloaded.read(resource)


@pytest.mark.parametrize(
    ("section", "output", "value"),
    [
        ("resources: [{Name: a}], format: json, map: {Used: disk.used}", '{"disk": {"used": 5}, "Code": 1}', 5),
        (
            "resources: [{Name: a}], format: openmetrics, map: {Used: 'u{n=\"{key.Name}\"}'}",
            'u{n="b"} 1\nu{n="a"} 5',
            5,
        ),
        ("resources: [{Name: a}]", "Used=5KiB Code=1", 5120),
        ("discover: [echo, Name=a Level=x]", "Used=5", 5),
    ],
)
def test_each_output_format_is_parsed(write: Write, section: str, output: str, value: int) -> None:
    file = write(HEAD + f"    exec: {{command: [cat, out], {section}}}\n")
    write(output, "out")
    (resource_row,) = check_controller(Exec, {"files": [str(file)]})
    assert resource_row["attributes"]["Used"] == value


def controller_for(file: Path, **options: Any) -> Any:
    controller = create_controller(Exec, {"files": [str(file)], **options})
    controller.describe()
    return controller


def read_raid(file: Path, name: str = "a", **options: Any) -> Any:
    return controller_for(file, **options).read(Resource("Raid", {"Name": name}, "x"))


def test_scalars_become_arguments_as_written(write: Write) -> None:
    section = """    exec:
      resources: [{Name: 1.10, Level: 010}, {Name: null, Level: null}]
      command: [true]
      actions: {Check: [printf, 'Said=%s,%s,%s,%s,%s,%s', 1.10, 010, True, 1e3, ~, '{key.Name}']}
"""
    controller = controller_for(write(HEAD + ACTIONS + section))
    found = [(found.key["Name"], found.attributes["Level"]) for found in controller.discover()]
    assert found == [("1.10", "010"), ("null", None)]
    assert controller.run(Resource("Raid", {"Name": "1.10"}, "x"), "Check", {}) == {"Said": "1.10,010,True,1e3,~,1.10"}


def test_a_script_that_could_not_fork_has_no_result(write: Write) -> None:
    script = """[sh, -c, 'echo "sh: 1: Cannot fork" >&2; echo Used=0']"""
    section = f"    exec: {{resources: [{{Name: a}}], command: {script}, exit: Code, actions: {{Check: {script}}}}}\n"
    controller = controller_for(write(HEAD + ACTIONS + section))
    resource = Resource("Raid", {"Name": "a"}, "x")
    with pytest.raises(Failed, match="sh could not start a process"):
        controller.read(resource)
    with pytest.raises(Failed, match="sh could not start a process"):
        controller.run(resource, "Check", {})


def test_format_2_file_is_supported(write: Write) -> None:
    actions = ACTIONS.replace("{type: bool, default: false}", "{type: duration, max: 1h}")
    text = HEAD.replace("covey: 1", "covey: 2") + actions + EXEC + "      actions: {Check: [echo, 'Said={Hard}']}\n"
    assert check_controller(Exec, {"files": [str(write(text))]})[0]["attributes"]["Used"] == 12 * 1024
    resource = Resource("Raid", {"Name": "a"}, "x")
    assert controller_for(write(text)).run(resource, "Check", {"Hard": timedelta(minutes=1)}) == {"Said": "60.0"}


def test_the_deadlines_follow_the_timeout(write: Write) -> None:
    controller = controller_for(write(HEAD + "    exec: {discover: [echo, Name=a], command: [echo], timeout: 2m}\n"))
    (resource_row,) = controller.discover()
    assert resource_row.deadlines["read"] > 120 and controller._discovery_deadline() > 120


@pytest.mark.parametrize(
    ("output_format", "source", "output"),
    [
        ("values", "'{key.Name}'", "'a.\"b'=5 other=1"),
        ("nagios", "'{key.Name}'", "OK | 'a.\"b'=5B;@1:2;~:3 other=1"),
        ("json", "'disks.{key.Name}.1'", '{"disks": {"a.\\"b": [4, 5]}}'),
        ("openmetrics", "'u{n=\"{key.Name}\"}'", 'u{n="a"} 1\nu{n="a.\\"b"} 5'),
    ],
)
def test_map_takes_the_key_in_every_format(write: Write, output_format: str, source: str, output: str) -> None:
    write(output, "out")
    section = f"resources: [{{Name: a}}], format: {output_format}, map: {{Used: {source}, Code: {source}}}"
    assert read_raid(write(HEAD + f"    exec: {{command: [cat, out], {section}}}\n"), 'a."b') == {"Used": 5, "Code": 5}


@pytest.mark.parametrize(
    ("output_format", "output"),
    [
        ("values", "used=5 Code=1 other=2"),
        ("nagios", "OK | used=5 Code=1 other=2"),
        ("json", '{"used": 5, "Code": 1, "other": {"a": 2}}'),
    ],
)
def test_only_output_without_a_map_must_have_no_other_names(write: Write, output_format: str, output: str) -> None:
    section = f"    exec: {{command: [cat, out], resources: [{{Name: a}}], format: {output_format}MAP}}\n"
    write(output, "out")
    file = write(HEAD + section.replace("MAP", ", map: {Used: used}"))
    check_controller(Exec, {"files": [str(file)]})
    assert read_raid(file, "a") == {"Used": 5, "Code": 1}
    write(output.replace("used", "Used"), "out")
    with pytest.raises(AssertionError, match="other"):
        check_controller(Exec, {"files": [str(write(HEAD + section.replace("MAP", "")))]})


def test_a_scaled_value_is_refused_by_an_attribute_without_a_unit(write: Write) -> None:
    section = "    exec: {resources: [{Name: a}], format: nagios, command: [echo, 'OK | Used=1.3MB Code=1.3MB']}\n"
    with pytest.raises(AssertionError, match="declare the `unit`"):
        check_controller(Exec, {"files": [str(write(HEAD + section))]})


def test_a_large_output_is_read_up_to_the_cap(write: Write) -> None:
    write("".join(f'u{{n="{number}"}} {number}\n' for number in range(10_000)), "out")
    section = "resources: [{Name: a}], format: openmetrics, map: {Used: 'u{n=\"9999\"}'}"
    file = write(HEAD + f"    exec: {{command: [cat, out], {section}}}\n")
    assert read_raid(file) == {"Used": 9999}
    with pytest.raises(Failed, match="output exceeded 65536 bytes"):
        read_raid(file, max_output="64KiB")


@pytest.mark.parametrize(
    ("settings", "script", "result"),
    [
        ("format: values", "true", "sh printed nothing"),
        ("format: nagios", "echo UNKNOWN: no sensor; exit 3", "exit code 3: UNKNOWN: no sensor"),
        ("format: nagios", "echo CRITICAL: no disk; exit 2", "exit code 2: CRITICAL: no disk"),
        ("format: nagios", 'echo "CRITICAL | Used=9"; exit 2', {"Used": 9, "Code": None}),
        ("format: json, exit: Code", "echo refused; exit 7", {"Used": None, "Code": 7}),
        ("format: json, exit: Code", "echo refused", "cannot parse output as json"),
    ],
)
def test_a_failing_command_does_not_read_as_healthy(write: Write, settings: str, script: str, result: Any) -> None:
    file = write(HEAD + f"    exec: {{resources: [{{Name: a}}], command: [sh, -c, '{script}'], {settings}}}\n")
    if isinstance(result, dict):
        assert read_raid(file) == result
    else:
        with pytest.raises(Failed, match=result):
            read_raid(file)


CHECK_DISK = Path("/usr/lib/nagios/plugins/check_disk")


@pytest.mark.skipif(not CHECK_DISK.exists(), reason="needs monitoring-plugins-basic")
def test_nagios_check_disk_output_is_parsed(write: Write) -> None:
    file = write(f"""{HEAD}      Status: {{type: string, kind: dynamic}}
    exec:
      resources: [{{Name: /}}]
      command: [{CHECK_DISK}, -w, 0, -c, 0, -p, '{{key.Name}}']
      format: nagios
      map: {{Used: '{{key.Name}}'}}
""")
    assert read_raid(file, "/") == {"Status": "OK", "Used": pytest.approx(shutil.disk_usage("/").used, rel=0.2)}
    assert read_raid(file, "/no/such/place") == {"Status": "CRITICAL", "Used": None, "Code": None}


def test_example_reads_a_directory(tmp_path: Path) -> None:
    example = Path(__file__).parents[3] / "examples" / "exec-spool"
    for name in ("spool.yaml", "spool"):
        shutil.copy(example / name, tmp_path)
    file = tmp_path / "spool.yaml"
    (tmp_path / "folder").mkdir()
    file.write_text(file.read_text().replace("[{Path: /var/spool}, {Path: /var/tmp}]", "[{Path: folder}]"))
    (tmp_path / "folder" / "new").touch()
    (tmp_path / "folder" / "old").touch()
    os.utime(tmp_path / "folder" / "old", (0, 0))
    (resource_row,) = check_controller(Exec, {"files": [str(file)]})
    assert resource_row["attributes"]["Files"] == 2 and resource_row["attributes"]["Size"] % 1024 == 0
    controller = create_controller(Exec, {"files": [str(file)]})
    controller.describe()
    assert controller.run(Resource("Spool", {"Path": "folder"}, "x"), "Clean", {"Days": 30}) == {}
    assert [path.name for path in (tmp_path / "folder").iterdir()] == ["new"]


def test_command_and_its_children_are_killed_at_the_deadline(tmp_path: Path) -> None:
    env = subprocesses.environment(Node(), None)
    os.mkfifo(tmp_path / "f")
    script = "cat f & wait"  # This blocks forever, because nothing writes to the pipe.
    started_at = time.monotonic()
    with pytest.raises(Failed, match=r"sh timed out after 0\.3 s; its process group was killed"):
        subprocesses.run_command(["sh", "-c", script], env=env, timeout=0.3, directory=tmp_path)
    assert time.monotonic() - started_at < 30
    with pytest.raises(OSError, match="No such device"):  # The open fails once the reader is dead.
        while time.monotonic() - started_at < 30:
            os.close(os.open(tmp_path / "f", os.O_WRONLY | os.O_NONBLOCK))


def test_background_children_of_a_command_are_not_awaited(tmp_path: Path) -> None:
    env = subprocesses.environment(Node(), None)
    os.mkfifo(tmp_path / "f")
    result = subprocesses.run_command(["sh", "-c", "cat f & echo started"], env=env, timeout=30, directory=tmp_path)
    assert (result.code, result.output) == (0, "started\n")
    with (tmp_path / "f").open("wb"):
        pass  # Closing the pipe ends the background child.
    assert subprocesses.run_command(["cat"], env=env, timeout=30, input="hello").output == "hello"
    with pytest.raises(Failed, match="output exceeded 16777216 bytes"):
        subprocesses.run_command(["yes"], env=env, timeout=30)
    with pytest.raises(Failed, match=r"/no/such cannot be started: No such file"):
        subprocesses.run_command(["/no/such"], env=env, timeout=30)
    assert subprocesses.run_command(["sh", "-c", "kill -9 $$"], env=env, timeout=30).reason == "terminated by signal 9"


def test_the_reason_of_a_python_traceback_is_its_exception() -> None:
    result = subprocesses.run_command(
        [sys.executable, "-c", r"raise ValueError('no section\nline 1')"], env={}, timeout=30
    )
    assert result.reason == "exit code 1: ValueError: no section"
