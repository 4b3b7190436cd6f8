"""A node's processes share their modules. One that is imported after the fork costs each importer its own memory."""

import re
from contextlib import closing

from covey.testing import Cluster


def test_an_idle_node_imports_no_covey_module_after_forking() -> None:
    environment = {"PYTHONPROFILEIMPORTTIME": "1"}
    with closing(Cluster(1, isolation="process", environment=environment, fresh=True)) as cluster:
        cluster.up()
        node = cluster[1]
        # This reads all sections, as the node does by itself for the history of settings.
        assert "conditions" in node.call("dcm", "cluster_dump")
        assert node.stop() == 0
        imported = re.findall(r"(?m)import time:.*\| +(\S+)$", node.log.read_text())
    # The supervisor imports the built-in controllers last.
    last = max(index for index, name in enumerate(imported) if name.startswith("covey.controllers.builtin."))
    assert [name for name in imported[last + 1 :] if name.startswith(("covey.", "pydantic"))] == []
