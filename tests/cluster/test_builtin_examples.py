"""A built-in controller that the authors' guide offers as an example also works as a third party's."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest
from covey.controllers.builtin import host
from covey.testing import Cluster
from support.nodes.fake_packages import put_package

pytestmark = pytest.mark.cluster


def test_an_unchanged_copy_of_the_host_controller_works_in_another_package(
    nodes: Callable[..., Cluster], tmp_path: Path
) -> None:
    sources = [path for path in Path(host.__file__).parent.iterdir() if path.is_file()]
    files = {f"acme_machine/{path.name}": path.read_text() for path in sources}
    put_package(tmp_path, "acme-machine", files, {"machine": "acme_machine:Host"})
    lab = nodes(1, environment={"PYTHONPATH": str(tmp_path)}, hardware=True)
    node = lab[1]
    # The built-in controller reserves the class `Host` unless it is disabled.
    node.file.write_text(node.file.read_text() + "controllers: {host: {enabled: false}}\n")
    lab.up()

    (plugin,) = [row for row in node.call("dcm", "plugins") if "Host" in row["classes"]]
    assert (plugin["name"], plugin["package"], plugin["state"]) == ("machine", "acme-machine", "running")
    (resource,) = node.call("resources", "ls", cls="Host", fresh=True)["items"]
    assert resource["key"] == {"Name": os.uname().nodename}
    assert resource["attributes"]["Kernel"] == os.uname().release
    assert resource["attributes"]["Uptime"] > 0
