"""A real node runs the apps that the cluster file declares."""

import os
import pwd
import signal
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
from support.nodes.shipped_apps import (
    USER,
    ask_app,
    deploy,
    is_running,
    make_app,
    read_app,
    start_nodes,
    steady_calls,
    write_file,
)
from support.packages import make_wheel
from support.waiting import block_until

pytestmark = pytest.mark.cluster

SECRET = "s3cret-of-the-shop"


def succeed(result):
    assert result.code == 0, result.out + result.err
    return result


def write_secret(path, text):
    path.touch(0o600)
    path.write_text(text)
    return {"file": str(path)}


def read_log(node):
    return node.covey("log", "show", "--last", "1000", "-s", 'component == "shop" && level == "info"').out


def wait_for_copy(node, other_than=None):
    """Return the description of a copy that serves, and does not have this process id."""

    def ask():
        copy = ask_app(node, "describe")
        return copy if copy and copy["pid"] != other_than else None

    return block_until(ask, timeout=30)


@pytest.mark.logs_traceback("no database")
def test_an_app_is_deployed_without_a_failed_call_and_a_broken_version_is_undone(nodes, tmp_path):
    node = start_nodes(nodes, isolation="process", environment={"OF_THE_NODE": "1"})[1]
    assert "covey:covey-app" not in node.processes().values()
    environment = {"PORT": 6379, "TOKEN": write_secret(tmp_path / "token", SECRET)}
    succeed(deploy(node, tmp_path, make_app(tmp_path, "1"), Environment=environment))
    copy, user = node.call("shop", "describe"), pwd.getpwnam(USER)
    assert (copy["uid"], copy["umask"], copy["click"]) == (user.pw_uid, 0o027, True)
    assert {"PORT": "6379", "TOKEN": SECRET, "HOME": user.pw_dir}.items() <= copy["environment"].items()
    assert "OF_THE_NODE" not in copy["environment"]
    daemon = node.call("shop", "start_daemon")

    with steady_calls(node) as outcomes:
        broken = make_app(tmp_path, "2", "raise OSError('no database for ' + os.environ['TOKEN'])")
        result = deploy(node, tmp_path, broken, Environment=environment)
        assert result.code != 0
        assert "no database for <redacted>" in result.out + result.err
        assert node.call("shop", "describe")["pid"] == copy["pid"]
        succeed(deploy(node, tmp_path, make_app(tmp_path, "3"), Environment=environment))
        block_until(lambda: not is_running(copy["pid"]) and not is_running(daemon), timeout=30)
        block_until(lambda: outcomes[-1] == "3", timeout=30)
    assert set(outcomes) == {"1", "3"}
    assert "the app 'shop' is ready" in read_log(node)
    files = [path for path in (node.log, *node.state.rglob("*")) if path.is_file()]
    assert not [path for path in files if SECRET.encode() in path.read_bytes()]


@pytest.mark.extended
def test_nothing_of_an_app_outlives_a_kill_and_it_comes_back(nodes, tmp_path):
    node = start_nodes(nodes, isolation="process")[1]
    succeed(deploy(node, tmp_path, make_app(tmp_path, "1")))
    pid = wait_for_copy(node)["pid"]
    for ancestor in ("app", "supervisor", "daemon"):
        daemon, keeper = node.call("shop", "start_daemon"), psutil.Process(pid).parent()
        os.kill({"app": pid, "supervisor": keeper.ppid(), "daemon": node.pid}[ancestor], signal.SIGKILL)
        block_until(lambda: not any(map(is_running, (pid, daemon, keeper.pid))), 10)  # noqa: B023
        if ancestor == "daemon":
            node.wait_end()
            node.start()
            node.wait_ready()
        pid = wait_for_copy(node, other_than=pid)["pid"]
    psutil.Process(pid).parent().kill()
    pid = wait_for_copy(node, other_than=pid)["pid"]
    block_until(lambda: {"State": "running", "Pid": pid, "Restarts": 1}.items() <= read_app(node).items(), timeout=30)


@pytest.mark.extended
def test_an_app_finishes_its_work_before_the_node_leaves(nodes, tmp_path):
    """The call takes longer than a component has for its stop."""
    node = start_nodes(nodes, isolation="process")[1]
    succeed(deploy(node, tmp_path, make_app(tmp_path, "1")))
    pid = wait_for_copy(node)["pid"]
    with ThreadPoolExecutor() as pool:
        call = pool.submit(node.covey, "call", "shop", "slow", "seconds=9", "--timeout", "60s")
        block_until(lambda: "slow has begun" in read_log(node), timeout=30)
        succeed(node.covey("node", "offline"))
        assert not is_running(pid)
        assert "finished" in succeed(call.result()).out
    succeed(node.covey("node", "online"))
    pid = wait_for_copy(node)["pid"]
    assert node.stop() == 0
    assert not is_running(pid)


@pytest.mark.extended
def test_each_kind_of_change_gives_a_new_copy(nodes, tmp_path):
    node = start_nodes(nodes, isolation="process")[1]
    wheel, token = make_app(tmp_path, "1"), write_secret(tmp_path / "token", "first-token")
    succeed(deploy(node, tmp_path, wheel, Environment={"TOKEN": token}))
    copy = wait_for_copy(node)
    with steady_calls(node) as outcomes:
        write_secret(tmp_path / "token", "second-token")
        copy = wait_for_copy(node, other_than=copy["pid"])
        assert copy["environment"]["TOKEN"] == "second-token"
        succeed(node.covey("resource", "run", "App", "Name=shop", "Restart"))
        block_until(lambda: not is_running(copy["pid"]), timeout=30)
        copy = wait_for_copy(node)
        succeed(deploy(node, tmp_path, wheel, Environment={"TOKEN": token}, StopTimeout="20s"))
        assert wait_for_copy(node)["pid"] == copy["pid"]
        succeed(deploy(node, tmp_path, wheel))
        assert "TOKEN" not in wait_for_copy(node, other_than=copy["pid"])["environment"]
    assert set(outcomes) == {"1"}
    pid = wait_for_copy(node)["pid"]
    (tmp_path / "cluster.yaml").write_text("covey: 1\nresources: {}\n")
    succeed(node.covey("cluster", "apply", str(tmp_path / "cluster.yaml"), "--prune", "--undefine", "--yes", "--wait"))
    assert not is_running(pid)
    assert not read_app(node)
    before_removal = node.call("dcm", "cluster_history")[-1]["version"] - 1
    plan = node.covey("cluster", "rollback", str(before_removal), "--plan")
    assert "App shop" in plan.out
    assert "data is lost" not in plan.out + plan.err


@pytest.mark.extended
@pytest.mark.logs_traceback("no database")
def test_without_overlap_the_old_copy_stops_first_and_returns_after_a_failure(nodes, tmp_path):
    node = start_nodes(nodes, isolation="process")[1]
    binds = f"import socket; port = socket.socket(socket.AF_UNIX); port.bind({chr(0) + str(tmp_path)[-90:]!r})"
    broken = make_app(tmp_path, "0", "raise OSError('no database')")
    assert deploy(node, tmp_path, broken, Overlap=False).code != 0
    assert not read_app(node)
    for version in ("1", "2"):
        succeed(deploy(node, tmp_path, make_app(tmp_path, version, binds), Overlap=False))
        assert node.call("shop", "version") == version
    assert deploy(node, tmp_path, broken, Overlap=False).code != 0
    block_until(lambda: ask_app(node, "version") == "2", timeout=60)
    succeed(node.covey("cluster", "rollback", "2", "--yes", "--wait"))
    assert node.call("shop", "version") == "1"


@pytest.mark.extended
def test_an_app_that_keeps_crashing_raises_an_alert(nodes, tmp_path):
    cluster = start_nodes(nodes, isolation="process")
    node, flag = cluster[1], cluster.folder / "crash"
    wheel = make_app(tmp_path, "1", f"if os.path.exists({str(flag)!r}): sys.exit('\\x1b[2Jdisk is gone')")
    succeed(deploy(node, tmp_path, wheel))
    flag.touch()
    os.kill(wait_for_copy(node)["pid"], signal.SIGKILL)
    block_until(lambda: "critical: app-crashing fired" in node.log.read_text(), timeout=60)
    assert read_app(node)["Error"] == "it exited with code 1: \\x1b[2Jdisk is gone"
    assert "\x1b" not in node.log.read_text()
    block_until(lambda: "app-crashing" in node.covey("cluster", "status").out, timeout=30)
    assert "fired" in succeed(node.covey("condition", "show", "app-crashing")).out
    assert "apps keep crashing: App" in node.covey("doctor").out
    (obstacle,) = node.call("dcm", "readiness")
    assert obstacle["failed"] and obstacle["reason"].startswith("app shop keeps crashing: it exited with code 1")


@pytest.mark.extended
def test_a_node_is_ready_only_once_its_app_runs(nodes, tmp_path):
    cluster = start_nodes(nodes, isolation="process")
    node, flag = cluster[1], cluster.folder / "hold"
    node.wait_ready()
    assert "covey:covey-app" not in node.processes().values()
    holds = f"import time\nwhile os.path.exists({str(flag)!r}): time.sleep(0.05)"
    succeed(deploy(node, tmp_path, make_app(tmp_path, "1", holds)))
    assert node.stop() == 0
    flag.touch()
    node.start()

    def is_held():
        result = node.covey("cluster", "wait-for", "ready", "--timeout", "5s")
        assert result.code != 0
        return "app shop has not started yet" in result.out + result.err

    block_until(is_held, timeout=60)
    flag.unlink()
    succeed(node.covey("cluster", "wait-for", "ready"))
    assert node.call("shop", "version") == "1"


@pytest.mark.extended
@pytest.mark.skipif(os.geteuid() != 0, reason="only a node that runs as root demands a user")
def test_the_plan_refuses_what_a_node_must_not_run_and_warns_of_missing_grants(nodes, tmp_path):
    node, inline = start_nodes(nodes, isolation="process")[1], start_nodes(nodes, isolation="inline")[1]
    wheel = make_app(tmp_path, "1")
    foreign = make_wheel(tmp_path, "shop", "2", {"shop.py": ""}, tag="cp39-cp39-win_amd64")

    def plan(on=node, package=wheel, **values):
        result = on.covey("cluster", "apply", write_file(tmp_path, package, **values), "--plan")
        return " ".join((result.out + result.err).split())

    assert "on n1, the node runs as root, so an app needs a User" in plan(User=None)
    assert "on n1, `isolation: inline` allows no process for an app" in plan(on=inline)
    assert "win_amd64" in plan(package=foreign)
    assert "Run must be MODULE:NAME" in plan(Run="shop")
    assert "runs as daemon, who has no grant in `applications`" in plan(User="daemon")
    assert "this host has no user 'no-such-user'" in plan(User="no-such-user")
    assert "warning" not in plan() + plan(User="root")
    by_hand = node.covey("resource", "define", "App", "Name=shop", "Run=shop:app", f"Package=sha256:{'0' * 64}")
    assert "needs a User" in by_hand.err


@pytest.mark.extended
@pytest.mark.logs_traceback("no database")
def test_a_failed_deployment_is_reported_once_and_stays_the_last_error_until_a_restart(nodes, tmp_path):
    node, good = start_nodes(nodes, isolation="process")[1], make_app(tmp_path, "1")
    succeed(deploy(node, tmp_path, good))
    result = deploy(node, tmp_path, make_app(tmp_path, "2", "raise OSError('no database')"))
    output = result.out + result.err
    progress = "n1: failed: resources/shop: set failed: the app 'shop' did not become ready: it exited with code 1"
    assert progress in output.splitlines()
    assert output.count("its output ended with") == 1
    succeed(deploy(node, tmp_path, good))
    block_until(lambda: "a new copy did not become ready" in (read_app(node).get("Error") or ""), timeout=30)
    succeed(node.covey("resource", "run", "App", "Name=shop", "Restart"))
    block_until(lambda: not read_app(node).get("Error"), timeout=30)
