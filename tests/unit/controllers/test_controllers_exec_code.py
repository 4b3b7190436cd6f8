"""Which placeholders of an `exec` command are code or options, and so take no free text from a caller below admin."""

import shlex
from pathlib import Path
from typing import Any

import pytest
import yaml
from covey.controllers.builtin.exec import Exec
from covey.controllers.builtin.exec.description import read_exec_file
from covey.controllers.builtin.exec.placeholders import refuse_free_text
from covey.controllers.runtime.options import create_controller
from covey.errors import Denied

CODE = """\
{X} a
/opt/{X}/run
sh -c 'echo {X}'
sh -c 'A={X}; true'
sh -c -- {X}
sh {X}
/bin/bash -ec {X}
bash -ce {X}
bash -c -e {X}
bash -euo pipefail -c {X}
bash +O extglob -c {X}
bash --norc -c {X}
bash --rcfile a -c {X}
busybox sh -c {X}
env A=b {X}
env -u A -- {X}
env {X}=b true
env -S 'true {X}'
env LD_PRELOAD={X} true
sudo -nu postgres {X}
sudo --user postgres {X}
sudo -n -- nice -n 5 timeout -s KILL 5 {X}
sudo -u postgres psql shop -c 'select {X}'
timeout --foreground 5 {X}
flock /run/lock/a -c 'true {X}'
su postgres -c 'true {X}'
su - postgres --command={X}
runuser -u postgres -- {X}
systemd-run -p ExecStartPre={X} true
chroot {X} true
ssh -p 22 peer true {X}
ssh -o {X} peer true
unknown-wrapper sh -xc {X}
docker exec -u root web {X}
ip netns exec blue {X}
find . -exec {X} ;
xargs -n 1 {X}
python3.11 -Ic 'print({X})'
python3 -W error -c{X}
python3 -m {X}
perl -ne 'print {X}'
perl -e 1 -e {X}
ruby -e {X}
node --eval {X}
php -r {X}
awk -F : '/{X}/' a
sed -i s/a/{X}/ a
sed -e p -e {X} a
mysql shop -e {X}
"""

DATA = """\
ls {X}
./check -c {X}
sh -c 'ls "$1"' sh {X}
bash -euo pipefail -c 'ls "$1"' bash {X}
sh ./check -c {X}
python3 check.py -c {X}
python3 -c 'import sys' {X}
perl -e 1 {X}
awk -v name={X} 1 a
sed -n p {X}
env NAME={X} ./check
sudo -n systemctl restart {X}
sudo -u {X} true
timeout 5 cat {X}
flock -n /run/lock/a cat {X}
docker exec {X} true
kubectl drain node {X}
psql -d {X} -c 'select 1'
ssh {X} uptime
"""


def refuse(line: str, value: str) -> None:
    refuse_free_text(shlex.split(line), {}, {"X": value}, ["X"])


@pytest.mark.parametrize("line", CODE.splitlines())
def test_even_a_plain_word_is_refused_as_code(line: str) -> None:
    with pytest.raises(Denied, match="run as code"):
        refuse(line, "reboot")


@pytest.mark.parametrize("line", DATA.splitlines())
def test_any_text_passes_as_data(line: str) -> None:
    refuse(line, "$(reboot); 'a' -b")


@pytest.mark.parametrize(
    ("line", "value"),
    [("rm {X}", "-r"), ("rm {X}.log", "-r"), ("rm -{X} a", "r"), ("rm --{X} a", "force"), ("sudo -- rm {X}", "-r")],
)
def test_text_is_refused_as_an_option(line: str, value: str) -> None:
    with pytest.raises(Denied, match="taken for an option"):
        refuse(line, value)


@pytest.mark.parametrize("shell", ["sh -c", "bash -lc", "sudo bash -o pipefail -c", "sh -c --"])
def test_the_name_of_a_script_ends_no_options_and_is_no_program(shell: str) -> None:
    with pytest.raises(Denied, match="taken for an option"):
        refuse(f"{shell} script -- {{X}}", "-r")
    refuse(f"{shell} script sh -- {{X}}", "-r")


def test_the_arguments_of_a_program_under_setpriv_are_data() -> None:
    refuse("setpriv --reuid=33 --clear-groups tool {X}", "two words")


@pytest.mark.parametrize("line", ["rm -- {X}", "sudo -- rm -f -- {X}", "rm ./{X}", "grep --regexp={X}", "grep -e{X}"])
def test_a_leading_dash_passes_where_it_begins_no_option(line: str) -> None:
    refuse(line, "-r")


def write_class(directory: Path, argument: dict[str, Any], **commands: Any) -> Path:
    cls = {
        "version": 1,
        "key": ["Name"],
        "attributes": {"Name": {"type": "string", "kind": "persistent"}},
        "actions": {"Go": {"arguments": {"X": argument}}},
        "exec": {"resources": [{"Name": "a"}], "actions": {"Go": ["sh", "-c", "true {X}"]}, **commands},
    }
    path = directory / "f.yaml"
    path.write_text(yaml.safe_dump({"covey": 4, "controller": "exec", "classes": {"Thing": cls}}))
    return path


def test_a_file_with_text_in_a_script_loads_with_warnings_that_an_apply_reports(tmp_path: Path) -> None:
    path = write_class(tmp_path, {"type": ["string"]}, get=["perl", "-e", "{key.Name}"])
    loaded, findings = read_exec_file(path)
    assert loaded is not None
    assert [finding.severity for finding in findings] == ["warning"] * 2
    controller: Any = create_controller(Exec, {"files": [str(path)]}, tmp_path)
    controller.describe()
    assert ["run as code" in problem.message for problem in controller.option_problems()] == [True] * 2


@pytest.mark.parametrize("argument", [{"type": "uint32"}, {"type": "duration"}, {"type": "string", "enum": ["a"]}])
def test_numbers_and_choices_in_a_script_cause_no_warning(tmp_path: Path, argument: dict[str, Any]) -> None:
    assert read_exec_file(write_class(tmp_path, argument))[1] == []
