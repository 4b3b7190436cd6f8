"""Runs every command with `-o json` on a real cluster and validates the output against its schema."""

import shlex
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from string import Template

import pytest
from click.testing import CliRunner
from covey.cli.core.schemas import schemas
from covey.cli.root import root
from covey.testing import Cluster
from support.nodes.fake_packages import put_example
from support.nodes.output_schema import check, schema_name

pytestmark = pytest.mark.cluster

HERE = Path(__file__).parent
NOTES = HERE.parents[1] / "examples" / "controller-notes"

LAB = ("up", "down", "status", "kill", "stop", "start", "pause", "resume", "cut", "heal", "clone", "swap-disk")

FAILOVER = ("define", "undefine", "ls", "why", "move", "pause", "resume", "clear")
FAILOVER_OPERATIONS = ("stop", "start", "restart", "standby", "unstandby", "history")

TESTED_ELSEWHERE = {
    "web": "unit/cli/test_cli_web.py",
    "node.move": "cluster/test_cluster_move.py",
    "node.restart": "netns/test_debian_package.py",
    **dict.fromkeys(("cluster.apply", "cluster.check", "cluster.dump"), "cluster/test_cluster_apply.py"),
    **{f"cluster.{verb}": "cluster/test_cluster_apply.py" for verb in ("history", "diff", "rollback")},
    "cluster.resume": "cluster/test_cluster_declared.py",
    "resource.keep": "cluster/test_cluster_declared.py",
    "cluster.drift": "cluster/test_cluster_drift.py",
    "node.replace": "cluster/test_cluster_enrolment.py",
    "node.readmit": "cluster/test_cluster_enrolment.py",
    **{f"cluster.secret.{verb}": "cluster/test_cluster_enrolment.py" for verb in ("new", "rotate", "retire")},
    "registry.locks": "cluster/test_cluster_locks.py",
    **{f"lease.{verb}": "cluster/test_cluster_locks.py" for verb in ("grant", "renew", "revoke", "show", "ls")},
    **{f"failover.{verb}": "cluster/test_cluster_failover.py" for verb in FAILOVER},
    **{
        f"failover.{verb}": "integration/components/management/failover/test_failover_commands.py"
        for verb in FAILOVER_OPERATIONS
    },
    "failover.promote": "integration/components/management/failover/test_failover_replication.py",
    "failover.fence": "integration/components/management/failover/test_failover_devices.py",
    **{f"queue.{verb}": "unit/cli/test_cli_queue.py" for verb in ("ls", "show", "put", "retry", "rm")},
    **{
        f"queue.{verb}": "cluster/test_durable_events_live.py"
        for verb in ("subscribe", "unsubscribe", "disown", "pause", "resume")
    },
    "lab.run": "cluster/test_examples.py",
    "registry.offline": "cluster/test_cluster_servers.py",
    "registry.online": "cluster/test_cluster_servers.py",
    "registry.restore": "cluster/test_cluster_rescue.py",
    "registry.adopt": "cluster/test_cluster_etcd.py",
    "registry.accept-rollback": "cluster/test_cluster_etcd.py",
    "registry.force": "cluster/test_cluster_rescue.py",
    "plugin.new": "unit/cli/test_cli_schemas.py",  # Writes to the working directory.
    "plugin.types": "unit/controllers/test_kit_types.py",  # Writes to the working directory.
    **dict.fromkeys(("plugin.purge", "condition.clear"), "cluster/test_cluster_plugin_changes.py"),
    **{f"resource.{verb}": "cluster/test_cluster_actions.py" for verb in ("actions", "wait", "cancel")},
    **{f"lab.{verb}": "cluster/test_lab_commands.py" for verb in LAB},
}
"""Commands that need their own cluster or destroy one, and the test file that runs each with `-o json`."""

SETUP_COMMANDS = """\
cluster define lab
cluster wait-for online
node define $joining --wait
cluster wait-for ready
""".splitlines()

BACKGROUND_COMMANDS = """\
group watch db --count 1
group join db --value ready
resource watch Note --count 1
network traffic --watch --count 1
plugin test $untested
""".splitlines()
"""These wait for the effects of other commands, or are slow."""

NONZERO_EXIT_CODES = {"group join db --value ready": 5, "plugin test $untested": 4}
"""The group member is expelled, and the plugin has no tests."""

COMMANDS = """\
node ls
node show
node show 2
node init $new
node install $file --unit $new/unit
node prepare
node prepare --ls
node prepare --cancel
node modify 2 --name second
node verdict
node boot-log
node boot-log 2
cluster ls
cluster status
cluster views
cluster rollout status
cluster rollout retry --wait
cluster wait-for converged
cluster balance $new/pools.yaml --plan
cluster modify --name night
registry status
registry quota 2GiB
registry put /app/a '{"b": [1, null]}' --json
registry get /app/a
registry ls /
registry watch / --from 1 --count 3
registry txn $new/txn.yaml
registry export
registry export $new/app.yaml
registry import $new/app.yaml
registry delete /app/a
registry delete --prefix /app/ --yes
registry backup $new/all.backup
registry backups
registry backups $new
registry define-server 2 --wait
registry undefine-server 2
network define fast registry=3
network modify fast --name front
network priority front bulk=0
network ls
network explain registry
network measure
network traffic
network undefine front
subnet define back 10.9.0.0/16
subnet modify back --name behind
subnet ls
address define 10.9.0.9/16 --node 2
address modify 10.9.0.9 --to 10.9.0.8/16
address ls
address undefine 10.9.0.8
subnet undefine behind
liveness status
liveness paths
group ls
group show db
group state db
group broadcast db hello
group propose db yes --default approve --deadline 100ms
group transcript db
group expel db $member --yes
resource classes
resource class Note
resource define Note Name=a Text=hello
resource set Note a Colour=red
resource run Note a Find Word=hello
resource show Note a --fresh
resource ls Note -s 'Size > 1'
resource undefine Note a --yes
resource refresh
condition examples
condition define $new/conditions.yaml
condition silence busy --node 1 --for 1h --reason test
condition silences
condition ls
condition unsilence busy --node 1
condition show busy
condition test busy
response define $new/conditions.yaml
response ls
response show note
response show chat
response test note
condition undefine busy --yes
response undefine note --yes
plugin ls
plugin why notes
plugin block notes --reason 'a test'
plugin unblock notes
plugin restart notes
plugin log-level notes debug
plugin check $notes
plugin docs $notes
plugin schema
config check $file
config show $file
config show $file --origin
config schema
bus status
bus services --for 10ms
bus subscriptions --all
log audit --node all
log show --last 1000
components
ping registry@2
call dcm ping
publish app.mode night
subscribe app.mode --count 1
tap --for 100ms
tap --last 5s --payload --node all --count 20
tap --last 5s --pairs --payload --count 20
tap --explain 'size > 3'
tap snap $new/snap.pcapng
tap read $new/snap.pcapng --payload --count 20
tap play $new/snap.pcapng --speed 1000x
tap dissector
tap hist
top --count 1 --every 100ms
metrics --once
reload --plan
doctor
support-bundle $new/bundle.tar.gz
explain
explain 6
explain covey/node.ls/1
version
node offline 2 --wait
node online
cluster online --wait
node undefine 2 --yes
cluster undefine night --yes
cluster define day
cluster offline --wait
node forget day --yes
""".splitlines()

FILES = {
    "pools.yaml": "{covey: 1, pools: {all: {nodes: [2], clusters: {lab: 1}}}}",
    "txn.yaml": "{compare: [{key: /app/b, mod_revision: 0}], then: [{op: put, key: /app/b, value: 1}]}",
    "conditions.yaml": """
        covey: 1
        conditions: {busy: {class: Host, event: Load1 >= 0, responses: [note]}}
        responses:
          note: {log: info, built_in_conditions: true}
          chat: {webhook: {url: {file: /none}}, repeat: 4h, retry_for: 1h}
    """,
}


def test_output_of_every_command_matches_its_schema(nodes: Callable[..., Cluster], tmp_path: Path) -> None:
    site = put_example(tmp_path / "site", NOTES)
    cluster = nodes(2, environment={"PYTHONPATH": str(site), "COVEY_NOTES": str(tmp_path / "{node}")})
    for node in cluster:
        node.start()
    for node in cluster:
        node.wait_up()
    first, new = cluster[1], tmp_path / "new"
    for name, text in FILES.items():
        path = new / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    untested = shutil.copytree(NOTES, tmp_path / "untested", ignore=shutil.ignore_patterns("tests"))
    names = {"file": first.file, "new": new, "notes": NOTES, "untested": untested}
    names["joining"] = shlex.join(cluster[2].joining())

    def words(line: str) -> list[str]:
        return ["--state", str(first.state), "-o", "json", *shlex.split(Template(line).substitute(names))]

    def run(line: str) -> int:
        """Run a command in this process, which is much faster than starting a new one."""
        result = CliRunner().invoke(root, words(line))
        assert result.stdout, f"`covey {line}` prints nothing"
        check(words(line), result.stdout)
        return result.exit_code

    codes = {line: run(line) for line in SETUP_COMMANDS}
    with ThreadPoolExecutor() as threads:
        background = {line: threads.submit(first.covey, *words(line), timeout=120) for line in BACKGROUND_COMMANDS}
        db = first.wait("a member", lambda group: group["members"], ask=("groups", "show"), name="db")
        names["member"] = db["members"][0]["member"]
        codes |= {line: run(line) for line in COMMANDS}
        codes |= {line: future.result().code for line, future in background.items()}
    assert {line: code for line, code in codes.items() if code} == NONZERO_EXIT_CODES
    ran = {schema_name(shlex.split(line)) for line in codes}
    assert ran | {f"covey/{name}/1" for name in TESTED_ELSEWHERE} == set(schemas()) - {"covey/error/1"}, (
        "add the new command here"
    )


def test_commands_tested_elsewhere_appear_in_their_files() -> None:
    for name, file in TESTED_ELSEWHERE.items():
        assert f'"{name.rpartition(".")[2]}"' in (HERE.parent / file).read_text(), f"{file} does not run {name}"
