"""Each argument that accepts `-` reads a real pipe, and each command that can ask copes with having no terminal."""

import io
import os
import re
import select
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass

import click
import pytest
from covey.cli.core.file_arguments import NamedPath
from covey.controllers.commands.pidfd import pidfd_open
from covey.testing import PATIENCE
from support.command_tree import LEAVES
from support.failover.devices import Devices
from support.nodes.shell import Shell, temporary_shell
from support.registry.etcd import needs_etcd

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("standard-input")]

USAGE, REFUSED, INVALID_FILE = 2, 5, 10

SET_UP = """
covey lab up --nodes 2 --servers 1 --isolation inline --detach
covey publish app.recorded marker
covey tap snap recording.pcapng --last 1m
covey registry put /app/kept/key 1
covey registry backup night.backup
covey resource define Lamp Name=desk --node n1
cat >cluster.yaml <<END
covey: 1
conditions: {bright: {class: GpuDevice, event: PowerLimit > 200}}
responses: {note: {log: warning}}
failover: {web: {resources: [{class: Server, key: a}], fence: none, nodes: [n1]}}
END
echo '{covey: 1, responses: {note: {log: warning}}}' | covey response define -
covey cluster apply cluster.yaml
retry 'covey failover ls | has running'

port=$(sed -n 's/^port: //p' covey-lab/lab.yaml)
spare_node() {  # The files of a node that is not in the lab, but has the lab's port.
    covey node init $1.yaml --state $PWD/$1 --name $1 --adapter 127.1.0.$2/16 --port $port
    sed -i 's/identity: machine-id/identity: generated/' $1.yaml
}
spare_node joining 3
spare_node restored 4
spare_node empty 5
spare_node lost 6
spare_node successor 7
"""


@pytest.fixture(scope="module")
def lab() -> Iterator[Shell]:
    with temporary_shell() as shell:
        shell.check(SET_UP)
        yield shell


@dataclass(frozen=True)
class Pipe:
    """`source | command` must succeed, and then the script `effect`, which finds their output in the file `out`.

    `empty` and `binary` are the exit codes for an empty input, and for one that is not UTF-8.
    """

    source: str
    command: str
    effect: str
    empty: int = INVALID_FILE
    binary: int = INVALID_FILE
    before: str = ""


def echo(text: str) -> str:
    return f"echo '{{covey: 1, {text}}}'"


RECORDING = "cat recording.pcapng"

PIPES = {
    ("cluster apply", "file"): Pipe(
        "covey cluster dump | sed 's/log: warning/log: error/'",
        "covey cluster apply -",
        "covey response show note | has error",
    ),
    ("cluster balance", "file"): Pipe(
        echo("pools: {piped: {nodes: [n2], clusters: {lab: 1}}}") + " | tee pools.yaml",
        "covey cluster balance - --plan",
        "covey cluster balance pools.yaml --plan | cmp - out",
    ),
    ("cluster check", "file"): Pipe("covey cluster dump", "covey cluster check -", "has '^not checked' <out"),
    ("condition define", "file"): Pipe(
        echo("conditions: {piped: {class: GpuDevice, event: PowerLimit > 300}}"),
        "covey condition define -",
        "covey condition show piped | has 300",
    ),
    ("condition test", "recording"): Pipe(
        "covey resource watch GpuDevice --node n1 --count 1 -o json",
        "covey condition test bright --recording -",
        "has 'PowerLimit=2[0-9]{2}' <out",
        before="for limit in {201..299}; do covey resource set GpuDevice 0 PowerLimit=$limit --node n1; done &",
    ),
    ("config check", "file"): Pipe("cat empty.yaml", "covey config check -", "has 'standard input: ok' <out"),
    ("config show", "file"): Pipe("cat empty.yaml", "covey config show -", "has 127.1.0.5 <out"),
    ("failover define", "file"): Pipe(
        echo("failover: {piped: {resources: [{class: Server, key: b}], fence: none, nodes: [n1]}}"),
        "covey failover define -",
        "retry 'covey failover ls | has \"piped .*running\"'; covey failover undefine piped --yes",
    ),
    ("lab run", "scenario"): Pipe(
        echo("nodes: 1, steps: [covey lab kill 1]"), "covey lab run -", "has 'all 1 steps passed' <out"
    ),
    ("node define", "token"): Pipe(
        "covey --state joining node prepare | grep -Eo 'covey1\\w+'",
        "covey node define 127.1.0.3:$(sed -n 's/^port: //p' covey-lab/lab.yaml) --token -",
        "covey node show joining; covey node offline joining --wait; covey node undefine joining --yes",
        empty=REFUSED,
        binary=USAGE,
        before="covey node start joining.yaml & retry 'covey --state joining cluster ls'",
    ),
    ("node replace", "token"): Pipe(
        "covey --state successor node prepare | grep -Eo 'covey1\\w+'",
        "covey node replace lost 127.1.0.7:$port --token - --yes --wait",
        "covey node show lost | has 127.1.0.7; covey node offline lost --wait; covey node undefine lost --yes",
        empty=REFUSED,
        binary=USAGE,
        before="""
            port=$(sed -n 's/^port: //p' covey-lab/lab.yaml)
            covey node start lost.yaml & lost=$!
            covey node start successor.yaml &
            retry 'covey --state lost cluster ls && covey --state successor cluster ls'
            covey --state lost node prepare | grep -Eo 'covey1\\w+' | covey node define 127.1.0.6:$port --token - --wait
            kill $lost
            wait $lost
            retry 'covey node ls | has "lost .*(offline|down)"'
        """,
    ),
    ("publish", "value"): Pipe(
        "printf piped",
        "covey publish app.piped -",
        "covey tap app.piped --last 1m --payload | has '\"piped\"'",
        empty=0,
        binary=USAGE,
    ),
    ("queue put", "body"): Pipe(
        "printf piped", "covey queue put mail -", "covey queue show mail $(cat out) | has piped", empty=0, binary=USAGE
    ),
    ("registry backup", "file"): Pipe("covey registry backup -", "covey registry backup --check -", "has lab <out"),
    ("registry import", "file"): Pipe(
        "covey registry export --prefix /app/exported -",
        "covey registry import -",
        "has '1 unchanged' <out",
        before="covey registry put /app/exported 1",
    ),
    ("registry put", "value"): Pipe(
        "printf grün", "covey registry put /app/put -", "covey registry get /app/put | has grün", empty=0, binary=USAGE
    ),
    ("registry restore", "file"): Pipe(
        "cat night.backup",
        "covey registry restore - --node restored.yaml --yes --force",
        "covey registry force restored --check | has intact",
    ),
    ("registry txn", "file"): Pipe(
        "echo 'then: [{op: put, key: /app/txn, value: piped}]'",
        "covey registry txn -",
        "covey registry get /app/txn | has piped",
    ),
    ("resource define", "files"): Pipe(
        "echo piped",
        "covey resource define Lamp --from-file Name=- --node n1",
        "covey resource show Lamp piped",
        empty=USAGE,
    ),
    ("resource run", "files"): Pipe(
        "echo piped", "covey resource run GpuDevice 0 Echo --from-file Text=- --node n1", "has piped <out", empty=USAGE
    ),
    ("resource set", "files"): Pipe(
        "echo dimmed",
        "covey resource set Lamp desk --from-file Brightness=-",
        "covey resource show Lamp desk | has dimmed",
        empty=USAGE,
    ),
    ("response define", "file"): Pipe(
        echo("responses: {piped: {log: warning}}"), "covey response define -", "covey response show piped"
    ),
    ("tap play", "file"): Pipe(RECORDING, "covey tap play - --speed 1000x", "has app.recorded <out"),
    ("tap play", "export"): Pipe(
        "covey registry export --prefix /app/played -",
        "covey tap play recording.pcapng --import - -- covey registry get /app/played",
        "has imported-value <out",
        before="covey registry put /app/played imported-value",
    ),
    ("tap hist", "file"): Pipe(RECORDING, "covey tap hist -", "covey tap hist recording.pcapng | cmp - out"),
    ("tap read", "file"): Pipe(RECORDING, "covey tap read -", "has app.recorded <out"),
    ("top", "recording"): Pipe(
        RECORDING,
        "covey top --recording -",
        "covey top --recording recording.pcapng | cmp - out; test -s out",
    ),
}
"""The arguments that read standard input for `-`, by command and parameter."""

NOT_READ = {
    ("registry export", "file"): "covey registry export - | has /app/kept/key",
    ("registry restore", "node_file"): "exits 2 covey registry restore night.backup --node - --check",
    ("registry adopt", "node_file"): "exits 2 covey registry adopt --node - --check",
    ("tap", "write"): "exits 2 covey tap --write - --for 1s",
    ("tap snap", "file"): "exits 2 covey tap snap -",
}
"""The other file arguments whose type lets `-` through, with a script that shows what it means there."""

MENTIONS_STANDARD_INPUT = re.compile(r"standard\s+input|stdin")


def may_take_dash(parameter: click.Parameter) -> bool:
    if isinstance(parameter.type, NamedPath):
        return False
    if isinstance(parameter.type, click.Path):
        return parameter.type.allow_dash
    is_file = isinstance(parameter.type, click.File) or "FILE" in (parameter.metavar or str(parameter.name).upper())
    return is_file or bool(MENTIONS_STANDARD_INPUT.search(getattr(parameter, "help", None) or ""))


def test_every_argument_that_may_take_a_dash_has_a_case() -> None:
    commands = {path.removeprefix("covey "): command for path, command in LEAVES.items()}
    found = {(name, each.name) for name, command in commands.items() for each in command.params if may_take_dash(each)}
    assert not found - PIPES.keys() - NOT_READ.keys()
    documented = {name for name, command in commands.items() if MENTIONS_STANDARD_INPUT.search(command.help or "")}
    assert not documented - {name for name, _ in PIPES}


@pytest.mark.parametrize("argument", PIPES, ids=lambda argument: argument[0])
def test_a_dash_reads_a_pipe_and_bad_input_gets_a_clear_error(lab: Shell, argument: tuple[str, str]) -> None:
    pipe = PIPES[argument]
    lab.check(f"""
        {pipe.before}
        set -x
        true | exits {pipe.empty} {pipe.command}
        exits {pipe.binary} {pipe.command} < <(printf 'a: \\xff\\xfe\\n')
        {pipe.source} | {pipe.command} | tee out
        {pipe.effect}
    """)


@pytest.mark.parametrize("argument", NOT_READ, ids=lambda argument: argument[0])
def test_no_file_is_named_dash(lab: Shell, argument: tuple[str, str]) -> None:
    lab.check(f"{NOT_READ[argument]}; test ! -e ./-")


def test_standard_input_is_not_used_twice(lab: Shell) -> None:
    for further in ("--from-file Brightness=-", "--prompt Brightness"):
        answer = lab.run(f"covey resource define Lamp --from-file Name=- {further} --node n1 <<<twice")
        assert (answer.code, "only once" in answer.err) == (USAGE, True), answer


def test_a_program_cannot_consume_the_recording_that_is_played_to_it(lab: Shell) -> None:
    assert (lab.directory / "recording.pcapng").stat().st_size > 2 * io.DEFAULT_BUFFER_SIZE
    program = "sh -c 'cat >consumed; exec covey subscribe app.recorded --count 1'"
    lab.check(f"cat recording.pcapng | covey tap play - --speed 1000x -- {program} >out")
    assert (lab.directory / "consumed").read_bytes() == b""
    assert "marker" in (lab.directory / "out").read_text()


# The forked `covey` has to pass its standard input on, so only a new interpreter can start without one.
WITHOUT_INPUT = {"closed": f"{sys.executable} -P -m covey.cli {{}} <&-", "null": "covey {} </dev/null"}


@dataclass(frozen=True)
class Question:
    """Without a terminal, the command ends in a usage error that contains `says`. `before` is a script to run first."""

    arguments: str
    says: str = "Not a terminal: pass --yes"
    before: str = ""


NO_PROMPT = "--prompt needs a terminal"

QUESTIONS = {
    "call": Question(
        '--like "$(cat cause)"',
        before="""
            covey call dcm version
            covey tap --last 1m --source 'client*' --topic dcm.version -o json --count 1 |
                grep -Po 'cause": "\\K[^"]*' >cause
        """,
    ),
    "cluster apply": Question("pruned.yaml --prune", before=echo("responses: {}") + " >pruned.yaml"),
    "cluster rollback": Question("1"),
    "cluster undefine": Question("lab --force"),
    "condition undefine": Question("bright"),
    "failover undefine": Question("web"),
    "group expel": Question("sys.registry registry@n2"),
    "node forget": Question("lab"),
    "node replace": Question("n2"),
    "node undefine": Question("n2"),
    "plugin dev": Question("--pdb", says="terminal"),
    "plugin purge": Question("gpu"),
    "queue rm": Question("mail --all", before="covey queue put mail"),
    "queue unsubscribe": Question("audit 'order.*'", before="covey queue subscribe audit 'order.*'"),
    "registry accept-rollback": Question(""),
    "registry delete": Question("--prefix /app/kept/"),
    "registry force": Question(
        "forced",
        before="""
            rm -rf forced
            sed 's|/empty|/forced|' empty.yaml >forced.yaml
            covey registry restore night.backup --node forced.yaml --yes --force
        """,
    ),
    "registry import": Question("other.yaml", before=echo("keys: {/app/kept/key: other}") + " >other.yaml"),
    "registry restore": Question("night.backup --node empty.yaml --force"),
    "resource define": Question("Lamp --prompt Name --node n1", says=NO_PROMPT),
    "resource run": Question("GpuDevice 0 Echo --prompt Text --node n1", says=NO_PROMPT),
    "resource set": Question("Lamp desk --prompt Brightness", says=NO_PROMPT),
    "resource undefine": Question("Lamp desk"),
    "response undefine": Question("note"),
}
"""The commands that refuse to go on without an answer."""

STATE = """
covey cluster dump
covey registry get /app/kept/key
covey resource show Lamp desk >/dev/null
test -z "$(find empty -name configuration)"
"""


def test_every_command_that_can_ask_has_a_case() -> None:
    asking = {
        path.removeprefix("covey ")
        for path, command in LEAVES.items()
        if {"yes", "prompts", "pdb"} & {parameter.name for parameter in command.params}
    }
    with_own_test = {"registry adopt", "failover define", "failover fence", "cluster resume", "node define"}
    assert asking == QUESTIONS.keys() | with_own_test


@pytest.mark.extended
def test_a_question_without_a_terminal_is_an_error_that_changes_nothing(lab: Shell) -> None:
    before = lab.check(STATE)
    for name, question in QUESTIONS.items():
        lab.check(question.before)
        for template in WITHOUT_INPUT.values():
            answer = lab.run(template.format(f"{name} {question.arguments}"))
            assert (answer.code, question.says in answer.err) == (USAGE, True), (name, answer)
    assert lab.check(STATE) == before


def test_the_rest_of_a_pipe_does_not_answer_a_question(lab: Shell) -> None:
    for line in (
        "echo y | covey condition undefine bright",
        echo("responses: {}") + " | covey cluster apply - --prune",
        "cat night.backup | covey registry restore - --node empty.yaml --force",
    ):
        answer = lab.run(line)
        assert (answer.code, "pass --yes" in answer.err) == (USAGE, True), answer


def test_a_dash_with_a_closed_standard_input_is_an_empty_file(lab: Shell) -> None:
    assert lab.run(WITHOUT_INPUT["closed"].format("cluster apply -")).code == INVALID_FILE


def answer_on_terminal(lab: Shell, line: str, reply: str) -> tuple[int, str]:
    """Run a line on a terminal and reply to its question, if it asks one. Return its exit code and the screen."""
    with ExitStack() as stack:
        keyboard, terminal = (stack.enter_context(os.fdopen(end, "r+b", buffering=0)) for end in os.openpty())
        streams = {"stdin": terminal, "stdout": terminal, "stderr": terminal}
        process = subprocess.Popen(["bash", "-c", line], cwd=lab.directory, env=lab.environment, **streams)
        stack.callback(process.wait)
        stack.callback(process.kill)
        exited = pidfd_open(process.pid)
        stack.callback(os.close, exited)
        screen = b""
        while b"N]" not in screen and keyboard in select.select([keyboard, exited], [], [], PATIENCE)[0]:
            screen += keyboard.read(4096)
        keyboard.write(f"{reply}\n".encode())
        return process.wait(PATIENCE), screen.decode()


@pytest.mark.parametrize("command", ["cluster apply", "failover define"])
def test_a_person_who_pipes_a_file_is_asked_before_a_service_is_interrupted(lab: Shell, command: str) -> None:
    line = (
        echo("failover: {web: {resources: [{class: Server, key: a}], fence: none, nodes: [n2]}}")
        + f" | covey {command} -"
    )
    before = lab.check("retry 'covey failover ls | has \"web .*running\"'; covey cluster dump")
    code, screen = answer_on_terminal(lab, line, "n")
    assert (code, "Interrupt web?" in screen) == (130, True), screen
    assert lab.check("covey cluster dump") == before


def test_a_person_who_pipes_a_file_can_confirm_it(lab: Shell) -> None:
    lab.check(echo("responses: {spare: {log: warning}}") + " | covey response define -")
    line = 'covey cluster dump -o json | python -c "$0" | covey cluster apply - --prune'
    edit = (
        "import json, sys; data = json.load(sys.stdin)['data']; del data['responses']['spare']; print(json.dumps(data))"
    )
    code, screen = answer_on_terminal(lab, line.replace("$0", edit), "y")
    assert (code, "Delete responses/spare?" in screen) == (0, True), screen
    lab.check("exits 4 covey response show spare")


def test_a_closed_stream_is_neither_an_empty_value_nor_a_place_for_a_backup(lab: Shell) -> None:
    for arguments in ("registry put /app/kept - <&-", "registry backup - >&-"):
        answer = lab.run(f"{sys.executable} -P -m covey.cli {arguments}")
        assert (answer.code, "is closed" in answer.err) == (USAGE, True), answer


def test_a_script_is_warned_of_an_interruption(lab: Shell) -> None:
    for key, template in zip("ba", WITHOUT_INPUT.values(), strict=True):  # This ends with the service as it was.
        lab.check(
            echo(f"failover: {{web: {{resources: [{{class: Server, key: {key}}}], fence: none, nodes: [n1]}}}}")
            + " >web.yaml"
        )
        answer = lab.run(template.format("failover define web.yaml"))
        assert (answer.code, "warning: web on n1" in answer.err) == (0, True), answer
        lab.check(f"retry 'test -e running.n1.{key}'")
        lab.check("retry 'covey failover ls | has \"web .*running\"'")


@pytest.mark.extended
def test_the_commands_that_ask_only_on_a_terminal_proceed_in_a_script() -> None:
    """Their help says so. After the restore, n2 is defined but down, so it can be fenced, and then replaced."""
    with temporary_shell() as shell:
        Devices(shell.directory)
        closed, null = (template.format('"$@"') for template in WITHOUT_INPUT.values())
        shell.check(f"""
            closed() {{ {closed}; }}
            null() {{ {null}; }}
            covey lab up --nodes 2 --servers 1 --isolation inline --detach
            echo "{{covey: 1, fencing: {{bmc: {{nodes: [n2], agent: $PWD/fence_test, parameters: {{ip: bmc}}}}}}}}" |
                covey cluster apply -
            id=$(covey node show n2 -o json | python -c 'import json; print(json.loads(input())["data"]["id"])')
            covey registry backup night.backup
            covey lab down

            cd covey-lab
            rm -r n1 n2
            covey registry restore ../night.backup --node n1.yaml --yes
            covey node start n1.yaml &
            retry 'covey cluster status -o json | has node_state...?.online'
            closed cluster resume | has 'has resumed'
            null cluster resume | has 'not held'

            for run in closed null; do
                rm -f ../off.n2
                retry "$run failover fence n2"
                test -e ../off.n2
            done

            sed -i "s/identity: generated/identity: {{value: '$id'}}/" n2.yaml
            covey node start n2.yaml &
            retry 'covey --state n2 cluster ls'
            token=$(covey --state n2 node prepare | grep -Eo 'covey1\\w+')
            closed node define 127.1.0.2:$(sed -n 's/^port: //p' lab.yaml) --token $token 2>&1 | tee out
            has 'was erased' <out
        """)


@needs_etcd
def test_data_in_etcd_is_not_adopted_without_a_terminal() -> None:
    with temporary_shell() as shell:
        shell.check("""
            covey lab up --nodes 1 --engine etcd --isolation inline --detach
            covey lab stop 1
            rm -r covey-lab/n1
        """)
        for template in WITHOUT_INPUT.values():
            answer = shell.run(template.format("registry adopt --node covey-lab/n1.yaml"))
            assert (answer.code, "Adopt it here? Not a terminal" in answer.err) == (USAGE, True), answer
