"""Renders the templates of `ansible_templates.txt` with ansible-core and with a real node, and compares the bytes.

`make long-test SUITE=template` installs ansible-core and runs this file.
"""

import os
import subprocess
from pathlib import Path

import pytest
from covey.testing import running_cluster

pytestmark = pytest.mark.long

CASES = {
    name: (variables.removeprefix("variables: "), template)
    for case in Path(__file__).with_name("ansible_templates.txt").read_text().split("=== ")[1:]
    for name, variables, _, template in [case.split("\n", 3)]
}
for name in ("motd", "lstrip_header", "systemd_unit", "no_tags"):
    CASES[f"{name}_crlf"] = CASES[name][0], CASES[name][1].replace("\n", "\r\n")


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    directory, tasks, resources = tmp_path_factory.mktemp("templates"), [], []
    for name, (variables, template) in CASES.items():
        path = directory / name
        path.write_bytes(template.encode())
        tasks.append(f"  - {{template: {{src: {path}, dest: {path}.ansible}}, vars: {variables}}}")
        values = f"Path: {path}.covey, Template: {{source: {name}}}, Syntax: ansible, Variables: {variables}"
        resources.append(f"  {name}: {{class: File, values: {{{values}}}}}")
    (directory / "play.yaml").write_text("\n".join(["- hosts: all", "  gather_facts: false", "  tasks:", *tasks]))
    (directory / "cluster.yaml").write_text("\n".join(["covey: 1", "resources:", *resources]))
    program = Path(os.environ["ANSIBLE_PLAYBOOK"])
    settings = ["-i", "n1,", "-c", "local", "-e", f"ansible_python_interpreter={program.with_name('python')}"]
    environment = os.environ | {"ANSIBLE_HOME": str(directory), "ANSIBLE_PIPELINING": "1", "HOME": str(directory)}
    subprocess.run([program, *settings, directory / "play.yaml"], check=True, env=environment, stdin=subprocess.DEVNULL)
    with running_cluster(1, isolation="inline", hardware=True) as cluster:
        applied = cluster[1].covey("cluster", "apply", str(directory / "cluster.yaml"), "--wait", timeout=300)
        assert applied.code == 0, applied
    return directory


@pytest.mark.parametrize("name", CASES)
def test_the_bytes_are_equal(directory, name):
    assert (directory / f"{name}.covey").read_bytes() == (directory / f"{name}.ansible").read_bytes()
