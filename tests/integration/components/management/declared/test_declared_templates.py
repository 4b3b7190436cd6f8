"""Templates in a plan, and the order of their variables, on in-process nodes."""

import pytest
import yaml
from covey.bus.messages import Role
from covey.components.management.declared.apply.section import DeclarationSection
from covey.controllers.builtin.file import changes
from covey.controllers.commands import systemctl
from covey.testing import clock, cluster
from msgspec.structs import replace

__all__ = ["clock", "cluster"]  # fixtures

FILE = """\
covey: 1
resources:
  rules:
    class: File
    drift: report
    values:
      Syntax: ansible
      Template: "{% for name in rules %}{{ name }} {{ rules[name] }}\\n{% endfor %}{{ secret }}"
      Variables: {rules: {RULES}, secret: {file: ROOT/secret}}
    per_node: {n1: {Path: ROOT/n1}, n2: {Path: ROOT/n2}}
"""


@pytest.mark.slow
def test_a_reordering_is_planned_applied_dumped_and_rolled_back(cluster, tmp_path, monkeypatch):
    node, other = cluster(2, controllers={"file": {}})
    (tmp_path / "secret").touch(0o600)
    (tmp_path / "secret").write_text("hunter22")

    def run(method, **arguments):
        result = node.call("dcm", method, **arguments)
        node.clock.advance("4s")
        return result

    def apply(rules, **options):
        return run("cluster_apply", text=FILE.replace("RULES", rules).replace("ROOT", str(tmp_path)), **options)

    version = apply("ssh: yes, all: 'no'")["current_version"]
    assert (tmp_path / "n2").read_text() == "ssh True\nall no\nhunter22"
    rows = apply("all: 'no', ssh: yes", plan=True)["node_changes"]
    assert [row["diffs"]["Template"][1:5] for row in rows] == [["+all no", " ssh True", "-all no", " <redacted>"]] * 2
    apply("all: 'no', ssh: yes")
    assert (tmp_path / "n2").read_text() == "all no\nssh True\nhunter22"
    dump = yaml.safe_dump(run("cluster_dump"), sort_keys=False)
    assert "KeyOrder" not in dump and not run("cluster_apply", text=dump)["changed"]
    run("cluster_rollback", version=version)
    assert (tmp_path / "n2").read_text() == "ssh True\nall no\nhunter22"
    rows = run("cluster_apply", text=dump.replace("Syntax: ansible", ""), plan=True)["node_changes"]
    assert all("+all no" in row["diffs"]["Template"] for row in rows) and len(rows) == 2

    plan = DeclarationSection.plan
    monkeypatch.setattr(DeclarationSection, "plan", lambda self, file: plan(self, replace(file, role=Role.OPERATOR)))
    (tmp_path / "n2").write_text("edited")
    other.call("resources", "declared", fresh=True)
    (row,) = apply("ssh: yes, all: 'no'", plan=True)["node_changes"]
    assert (row["nodes"], "diffs" in row) == (["n2"], False)


@pytest.mark.slow
def test_a_plan_warns_of_what_a_host_lacks_and_of_removing_a_running_unit(cluster, tmp_path, monkeypatch):
    unit = tmp_path / "shop.service"
    unit.write_text("[Unit]")
    shown = f"Id=shop.service\nActiveState=active\nFragmentPath={unit}\n"
    monkeypatch.setattr(changes, "SYSTEMD_MARKER", tmp_path)
    monkeypatch.setattr(changes, "UNIT_DIRECTORIES", (f"{tmp_path}/",))
    monkeypatch.setattr(systemctl, "run_systemctl", lambda *_, **__: shown)
    (node,) = cluster(1, controllers={"file": {}})

    def apply(all_values, **options):
        resources = {name: {"class": "File", "values": values} for name, values in all_values.items()}
        result = node.call("dcm", "cluster_apply", text=yaml.safe_dump({"covey": 1, "resources": resources}), **options)
        node.clock.advance("2s")
        return result["warnings"]

    orphan = {"Path": f"{tmp_path}/a/b", "Template": "text"}
    (warning,) = apply({"b": orphan}, plan=True)
    assert warning.startswith(f"on n1, resources/b: the directory {tmp_path}/a does not exist")
    assert apply({"b": orphan, "a": {"Path": f"{tmp_path}/a", "Type": "directory"}}, plan=True) == []
    (warning,) = apply({"c": {"Path": f"{tmp_path}/c", "Owner": "nobody-at-all"}}, plan=True)
    assert "has no user 'nobody-at-all'" in warning
    (warning,) = apply({"unit": {"Path": str(unit), "Type": "absent"}}, plan=True)
    assert "is the unit file of shop.service, which is running" in warning
    apply({"unit": {"Path": str(unit), "Content": "[Unit]"}})
    assert apply({}, plan=True, prune=True) == []
    assert apply({}, plan=True, prune=True, undefine=[("File", str(unit), "n1")]) == [warning]
