"""Plans show the entries of maps and lists, and `doctor` finds a private key that all users can read."""

import sys

import pytest
import yaml
from covey.testing import clock, cluster
from support.nodes.fake_packages import put_package

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = pytest.mark.slow

CODE = """\
import covey

FIELD = {"kind": "persistent", "writable": True}
LOGIN = {"User": {"type": "string"}, "Password": {"type": "string", "sensitive": True}}
ATTRIBUTES = {
    "Name": {"type": "string", "kind": "persistent"},
    "Tags": {"type": "map", "values": "any", **FIELD},
    "Logins": {"type": ["record"], "fields": LOGIN, **FIELD},
}


class Buckets(covey.Controller):
    def __init__(self):
        self.values = {"Tags": {"cost": 42}, "Logins": [{"User": "ann", "Password": "hunter2"}]}

    def describe(self):
        return {"covey": 6, "classes": {"Bucket": {"version": 1, "key": ["Name"], "attributes": ATTRIBUTES}}}

    def discover(self):
        yield covey.Found("Bucket", key={"Name": "logs"}, **self.values)

    def set(self, resource, values):
        self.values |= values
"""

KEY = "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n"


def apply(node, cls, values, **options):
    text = yaml.safe_dump({"covey": 1, "resources": {"it": {"class": cls, "values": values}}})
    result = node.call("dcm", "cluster_apply", text=text, **options)
    node.clock.advance("8s")
    return result


@pytest.fixture
def node(cluster, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    put_package(tmp_path, "covey-buckets", {"covey_buckets/__init__.py": CODE}, {"buckets": "covey_buckets:Buckets"})
    yield cluster(1, controllers={"file": {}})[1]
    sys.modules.pop("covey_buckets", None)


def test_a_plan_and_a_rollback_show_the_entries_that_go_and_come(node):
    before = node.call("dcm", "cluster_apply", text="covey: 1\ncontrollers: {host: {}}")["current_version"]
    values = {"Name": "logs", "Tags": {"team": "data"}, "Logins": []}
    [row] = apply(node, "Bucket", values, plan=True)["node_changes"]
    assert "Tags loses cost: 42; Tags gains team: 'data'" in row["note"]
    assert "Logins loses {User: 'ann', Password: '<redacted>'}" in row["note"]

    many = {f"tag{number}": number for number in range(20)}
    [row] = apply(node, "Bucket", {"Name": "logs", "Tags": many}, plan=True)["node_changes"]
    assert {"-Tags.cost: 42", "+Tags.tag9: 9"} <= set(row["diffs"]["Tags"])

    apply(node, "Bucket", values)
    plan = str(node.call("dcm", "cluster_rollback", version=before, plan=True))
    assert "Tags was {cost: 42}" in plan
    assert "hunter2" not in plan


def test_doctor_fails_until_a_private_key_that_all_can_read_has_a_mode(node, tmp_path):
    def find():
        return [each for each in node.call("dcm", "doctor") if each["code"] == "doctor.exposed_key"]

    path = tmp_path / "site.key"
    path.write_text(KEY)
    path.chmod(0o644)
    apply(node, "File", {"Path": str(path), "Content": KEY})
    [finding] = find()
    assert (finding["severity"], finding["node"]) == ("error", 1)
    assert str(path) in finding["message"]
    assert path.stat().st_mode & 0o777 == 0o644
    apply(node, "File", {"Path": str(path), "Content": KEY, "Mode": "0644"})
    assert not find()
    apply(node, "File", {"Path": str(path), "Content": "no key"})
    assert not find()
