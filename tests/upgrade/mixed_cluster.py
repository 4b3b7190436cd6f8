"""Clusters of real daemons that run the releases and this checkout. Long suite `upgrade` installs the releases."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import chdir, closing, contextmanager

from covey.testing import Cluster, Node, fork_server_for
from upgrade.releases import RELEASES

CURRENT = "current"
PYTHONS = {CURRENT: sys.executable, **{release: f"{sys.prefix}/release-{release}/bin/python" for release in RELEASES}}
STATUS = ("registry", "status")


@contextmanager
def nodes_of(*versions: str, isolation: str, hardware: bool = False) -> Iterator[Cluster]:
    """Yield one stopped CURVE node per version. No daemon may log a traceback."""
    with closing(Cluster(len(versions), isolation=isolation, mode="curve", hardware=hardware)) as cluster:
        for node, version in zip(cluster, versions, strict=True):
            node.python = PYTHONS[version]
            if version != CURRENT:
                node.key.unlink()
                script = "import sys; from covey.testing import make_keys; make_keys(sys.argv[1])"
                subprocess.run([node.python, "-Pc", script, node.key], check=True)
        try:
            yield cluster
        finally:
            cluster.show()


@contextmanager
def working_in(cluster: Cluster) -> Iterator[None]:
    """Change to the cluster's directory, which the daemons that are not forked then inherit."""
    for command in ("lab", "status"):  # The parents of forked commands outlive that directory, so start both first.
        fork_server_for([command])
    with chdir(cluster.folder):
        yield


def run_released(release: str, node: Node, *words: str) -> subprocess.CompletedProcess[str]:
    """Run a command of a release's CLI on the node."""
    command = [PYTHONS[release], "-Pm", "covey.cli", *words]
    return subprocess.run(command, env=node.environment, capture_output=True, text=True, check=False)


def bootstrap(node: Node) -> None:
    node.start()
    node.wait_up()
    node.call("dcm", "cluster_define", name="lab")
    node.wait_online()


def join(member: Node, node: Node) -> None:
    node.start()
    node.wait_up()
    member.define(node, name=node.name, number=node.number)
    node.wait_online()


def promote(cluster: Cluster, node: Node) -> None:
    cluster[1].wait("a new registry server", lambda _: True, ask=("dcm", "registry_define_server"), number=node.number)
    cluster.wait_voting(node.number)


def form_with_three_servers(cluster: Cluster) -> list[Node]:
    first, *others = servers = list(cluster)[:3]
    bootstrap(first)
    for node in others:
        join(first, node)
        promote(cluster, node)
    return servers


def upgrade(node: Node) -> None:
    print(f"upgrading {node.name}")
    assert node.stop() == 0
    node.python = PYTHONS[CURRENT]
    node.start()
    node.wait_online()


def make_primary(node: Node) -> None:
    if node.wait("a leader", lambda status: status["writable"], ask=STATUS)["primary"] != node.number:
        node.wait("a leadership transfer", lambda _: True, ask=("registry", "hand_over"), to=node.number)
    node.wait("leadership", lambda status: status["writable"] and status["primary"] == node.number, ask=STATUS)
