"""The promotion of an OCF agent as a start action, which released versions accepted."""

import json

import pytest
from covey.components.management.failover.component.sections import section
from covey.errors import InvalidFile
from covey.testing import clock, cluster

__all__ = ["clock", "cluster"]  # fixtures

AGENT = """\
#!/bin/sh
case $1 in
meta-data) echo '<resource-agent name="Db"><parameters/><actions>
<action name="monitor"/><action name="promote"/><action name="demote"/></actions></resource-agent>';;
monitor) exit 7;;
esac
"""


@pytest.mark.slow
def test_a_new_definition_is_refused_and_a_stored_one_still_loads(cluster, tmp_path, monkeypatch):
    agent = tmp_path / "resource.d/test/Db"
    agent.parent.mkdir(parents=True)
    agent.write_text(AGENT)
    agent.chmod(0o755)
    options = {"root": str(tmp_path), "agents": {"main": {"agent": "ocf:test:Db"}}}
    node = cluster(1, controllers={"ocf": {"options": options}})[1]
    resource = {"class": "OcfTestDb", "key": "main", "start": "Promote", "stop": "Demote"}
    file = {"covey": 1, "failover": {"db": {"resources": [resource], "fence": "none"}}}

    def apply(document):
        return node.call("dcm", "cluster_apply", text=json.dumps(document), timeout=60)

    with pytest.raises(InvalidFile) as caught:
        apply(file)
    (error,) = (each for each in caught.value.details["findings"] if each["severity"] == "error")
    assert "could choose a replica that lacks writes" in error["message"]
    assert "use `replicated`" in error["hint"]
    assert node.call("failover", "ls") == []

    with monkeypatch.context() as released:
        released.setattr(section, "is_agent", lambda _: False)
        assert apply(file)["changed"]
    dump = node.call("dcm", "cluster_dump")
    assert dump["failover"] == file["failover"]
    assert not apply(dump)["changed"]
    assert [service["name"] for service in node.call("failover", "ls")] == ["db"]
