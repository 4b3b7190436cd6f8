"""Record the keys of a service whose stop has failed, in a registry that is restored. See make_fixtures.py."""

import shutil
from contextlib import closing
from pathlib import Path

from covey.testing import Cluster
from support.failover.flags import kill_guard, remove_cgroups
from upgrade.make_declared_fixtures import apply
from upgrade.recording import check_anonymous, record_keys, run, write_node_file

CLUSTER_FILE = {
    "covey": 1,
    "controllers": {"exec": {"options": {"files": ["flag.yaml"]}}},
    "failover": {
        "web": {"resources": [{"class": "Flag", "key": "web"}], "stop_timeout": "2s", "kill": False, "fence": "none"}
    },
}


def record_blocked_service(file: Path) -> None:
    with closing(Cluster(1)) as cluster:
        node = cluster[1]
        write_node_file(node)
        node.start()
        node.wait_ready()
        apply(node, CLUSTER_FILE)
        node.wait("web to run", lambda service: service["state"] == "running", ask=("failover", "why"), name="web")
        (node.state / "web.flag").unlink()
        (node.state / "web.flag").mkdir()  # The action `Stop` cannot remove a directory.
        node.covey("failover", "stop", "web")
        state = {"ask": ("registry", "get"), "key": "/failover/state/web"}
        node.wait("the stop to fail", lambda item: item["value"].get("blocked"), **state)
        run(node, "registry", "backup", "registry.backup")
        node.kill()
        kill_guard(node.state)
        remove_cgroups(node.state)
        shutil.rmtree(node.state)
        run(node, "registry", "restore", "registry.backup", "--node", node.file.name, "--hold", "--yes")
        node.start()
        node.wait_online()
        record_keys(node, file, "/failover/")
        assert node.stop() == 0
        kill_guard(node.state)
        file.write_text(file.read_text().replace(str(cluster.folder), "/etc/covey"))
        check_anonymous(node, file)
