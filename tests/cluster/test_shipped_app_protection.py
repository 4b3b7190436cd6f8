"""What a node keeps an app from losing: its secrets, its grants and its running work."""

import os
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import covey
import pytest
from covey.testing import run_covey
from support.nodes.shipped_apps import deploy, make_app, start_nodes, write_file
from support.waiting import block_until

pytestmark = [pytest.mark.cluster, pytest.mark.extended]

SECRET = "s3cret-of-the-shop"

LEAKING = """
@app.method
def leak():
    raise ValueError("bad " + os.environ["TOKEN"])

@app.job("shop.plain", attempts=1)
def plain(body: int):
    raise ValueError("bad " + os.environ["TOKEN"])

@app.job("shop.isolated", attempts=1, isolate=True)
def isolated(body: int):
    raise ValueError("bad " + os.environ["TOKEN"])
"""


@pytest.mark.logs_traceback("bad <redacted>")
def test_the_errors_of_an_app_hide_its_secrets(nodes, tmp_path):
    node, token = start_nodes(nodes, isolation="process")[1], tmp_path / "token"
    token.touch(0o600)
    token.write_text(SECRET)
    user = "root" if os.geteuid() == 0 else None  # An admin needs no grants for the queues.
    result = deploy(
        node, tmp_path, make_app(tmp_path, "1", LEAKING), User=user, Environment={"TOKEN": {"file": str(token)}}
    )
    assert result.code == 0, result.out + result.err
    with pytest.raises(covey.CoveyError, match="bad <redacted>"):
        node.call("shop", "leak")
    with covey.connect_sync(node.state) as bus:
        for queue in ("shop.plain", "shop.isolated"):
            with pytest.raises(covey.CoveyError, match="bad <redacted>"):
                bus.queue(queue).put(1).result(timeout=30)


@pytest.mark.skipif(os.geteuid() != 0, reason="an app that runs as the node's user needs no grants")
def test_the_plan_warns_if_a_declared_app_loses_its_grants(nodes, tmp_path):
    node, wheel = start_nodes(nodes, isolation="process")[1], make_app(tmp_path, "1")
    warning = "nobody loses its grant at once"

    def run(*words):
        result = node.covey("cluster", *words)
        assert "error" not in result.err
        return " ".join((result.out + result.err).split())

    def apply(sections, *options):
        (tmp_path / "next.yaml").write_text(f"covey: 1\n{sections}\n")
        return run("apply", str(tmp_path / "next.yaml"), "--prune", *options)

    assert deploy(node, tmp_path, wheel).code == 0
    assert warning in apply("applications: {}\nresources: {}", "--undefine", "--plan")
    assert warning in apply("applications: {}", "--plan")
    assert warning not in apply("resources: {}", "--undefine", "--yes", "--wait")
    assert warning not in apply("applications: {}", "--yes", "--wait")
    empty = node.call("dcm", "cluster_history")[-1]["version"]
    assert deploy(node, tmp_path, wheel).code == 0
    assert warning in run("rollback", str(empty), "--plan")


@pytest.mark.logs_traceback("no port")
def test_a_copy_that_fails_beside_the_old_one_hints_at_overlap(nodes, tmp_path):
    node, broken = start_nodes(nodes, isolation="process")[1], make_app(tmp_path, "2", "raise OSError('no port')")
    assert deploy(node, tmp_path, make_app(tmp_path, "1")).code == 0
    result = deploy(node, tmp_path, broken)
    assert "set `Overlap: false`" in " ".join((result.out + result.err).split())


def test_a_lab_lets_an_app_finish_its_work(tmp_path):
    """The call takes longer than the command's timeout."""
    with tempfile.TemporaryDirectory(prefix="cv") as name, ThreadPoolExecutor() as pool:
        lab = Path(name) / "lab"

        def run(*words):
            result = run_covey(words, {**os.environ, "COVEY_STATE": str(lab / "n1")}, 120)
            assert result.code == 0, result.out + result.err
            return result.out + result.err

        try:
            run("lab", "up", "--nodes", "1", "--detach", "--dir", str(lab))
            user = "root" if os.geteuid() == 0 else None
            run("cluster", "apply", write_file(tmp_path, make_app(tmp_path, "1"), User=user), "--yes", "--wait")
            call = pool.submit(run, "call", "shop", "slow", "seconds=14", "--timeout", "60s")
            block_until(lambda: "slow has begun" in run("log", "show", "-s", 'component == "shop"'), timeout=30)
            assert "killed" not in run("lab", "stop", "1", "--timeout", "6s", "--dir", str(lab))
            assert "finished" in call.result()
        finally:
            run("lab", "down", "--dir", str(lab))
