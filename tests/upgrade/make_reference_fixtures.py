"""Record a node whose declared file has values of other resources. See make_fixtures.py."""

import shutil
from contextlib import chdir, closing
from pathlib import Path

import yaml
from covey.testing import Cluster
from upgrade.make_declared_fixtures import DAEMON_DIRECTORY, apply
from upgrade.recording import archive_stopped_node, check_anonymous, record_keys, write_node_file

CLUSTER_FILE = f"""\
covey: 1
resources:
  source: {{class: File, values: {{Path: {DAEMON_DIRECTORY}/host/source, Content: "text\\n", Mode: '0640'}}}}
  dependant:
    class: File
    values:
      Path: {DAEMON_DIRECTORY}/host/dependant
      Template: "{{{{ here }}}} {{{{ everywhere.n1 }}}}\\n"
      Variables:
        here: {{resource: source, attribute: Mode}}
        everywhere: {{resource: source, attribute: Mode, nodes: all}}
"""


def record_references(target: Path) -> None:
    target.mkdir()
    with closing(Cluster(1, fresh=True)) as cluster, chdir(cluster.folder):
        node = cluster[1]
        write_node_file(node)
        Path("host").mkdir()
        node.start()
        node.wait_ready()
        apply(node, yaml.safe_load(CLUSTER_FILE))
        assert Path("host/dependant").read_text() == "0640 0640\n"
        record_keys(node, target / "registry.json", "/declared")
        assert node.stop() == 0
        shutil.copy(node.file, target)
        shutil.copy("cluster.yaml", target)
        check_anonymous(node, *target.iterdir())
        archive_stopped_node(node, target / "state.tar.gz", "host")
