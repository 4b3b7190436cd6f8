"""Manual changes to the resources of a failover service, on in-process nodes."""

from collections.abc import Callable
from pathlib import Path

import pytest
from covey import errors
from covey.testing import Answer, clock, cluster
from support.failover.hosted_flags import HostedFlags, start_flags
from support.nodes.fake_packages import put_package
from support.nodes.hosted_commands import CommandNode

__all__ = ["clock", "cluster", "start_flags"]  # fixtures


@pytest.fixture
def flags(start_flags: Callable[..., HostedFlags]) -> HostedFlags:
    """Two nodes, with the service `web` running on n1. Its only resource is Flag a, in the NAME=VALUE form."""
    flags = start_flags(2)
    file = flags.file(nodes=["n1", "n2"], lease="1m", resources=[{"class": "Flag", "key": "Name=a"}])
    assert flags.cluster[1].covey("failover", "define", file).code == 0
    flags.wait(flags.cluster[1], "running", "n1")
    flags.journal()
    return flags


def run_action(caller: CommandNode, action: str, target: CommandNode, *options: str, key: str = "a") -> Answer:
    return caller.covey("resource", "run", "Flag", key, action, "--node", target.name, *options, "-o", "json")


@pytest.mark.slow
def test_changes_are_refused_from_any_node_unless_they_are_forced(flags: HostedFlags) -> None:
    owner, standby = flags.cluster
    for refused in (
        run_action(owner, "Start", standby),
        run_action(standby, "Start", standby),
        run_action(standby, "Start", standby, "--detach"),
        run_action(standby, "Stop", owner),
        owner.covey("resource", "undefine", "Flag", "a", "--node", "n1", "--yes", "-o", "json"),
    ):
        assert (refused.code, refused.error["code"]) == (5, "resource.managed")
        assert "the failover service web, which is on n1" in refused.error["message"]
    with pytest.raises(errors.ResourceManaged):
        owner.call("resources", "run", cls="Flag", key="a", action="Start", of_node=2)
    assert flags.journal() == []

    assert run_action(owner, "Start", standby, key="b").code == 0
    assert run_action(owner, "Start", standby, "--force").code == 0
    assert flags.journal()[:2] == ["start n2.b", "start n2.a"]
    forced = owner.covey("resource", "undefine", "Flag", "a", "--node", "n1", "--yes", "--force", "-o", "json")
    assert forced.error["code"] == "resource.unsupported"  # It reached the controller.
    audited = [entry for entry in standby.call("dcm", "log_audit")["entries"] if entry["what"] == "resource_run"]
    assert [entry["outcome"] for entry in audited if entry["with"].get("force")] == ["done"]
    assert "resource.managed" in [entry["outcome"] for entry in audited]


@pytest.mark.slow
def test_a_pause_allows_maintenance_on_its_node_until_it_is_resumed(flags: HostedFlags) -> None:
    owner, standby = flags.cluster
    assert owner.covey("failover", "pause", "web").code == 0
    owner.wait("the guard to release it", lambda member: member["value"]["services"]["web"].get("phase") == "found",
               ask=("registry", "get"), key="/failover/members/n1")  # fmt: skip
    assert run_action(standby, "Start", standby).error["code"] == "resource.managed"
    assert run_action(standby, "Stop", owner).code == 0

    (flags.folder / "delay-start.n1.a").touch()
    starting, queued = (run_action(owner, action, owner, "--detach").data for action in ("Start", "Stop"))
    assert queued["state"] == "queued"
    assert owner.covey("failover", "resume", "web", "--no-wait").code == 0
    (flags.folder / "delay-start.n1.a").unlink()
    assert owner.covey("resource", "wait", starting["run"]).code == 0
    assert owner.covey("resource", "wait", queued["run"], "-o", "json").error["code"] == "resource.managed"


UNITS = {
    "covey_managed_units/__init__.py": """\
        import covey

        UNITS = {
            "nginx.service": {},
            "mariadb.service": {"Aliases": ["mysql.service"]},
            "postgresql.service": {"Umbrella": ["postgresql@.service"]},
            "cron.service": {},
        }

        class Units(covey.Controller):
            description = "units.yaml"

            def discover(self):
                return [covey.Found("Service", key={"Name": name}) for name in UNITS]

            def read(self, resource):
                defaults = {"Aliases": [], "Umbrella": [], "ActiveState": "inactive", "LoadState": "loaded"}
                return {**defaults, **UNITS[resource.key["Name"]]}

            @covey.action("Service", "Start")
            def start(self, resource):
                pass

            @covey.action("Service", "Stop")
            def stop(self, resource):
                pass
        """,
    "covey_managed_units/units.yaml": """\
        covey: 1
        controller: units
        classes:
          Service:
            version: 1
            key: [Name]
            attributes:
              Name: {type: string, kind: persistent}
              Aliases: {type: [string], kind: dynamic}
              ActiveState: {type: string, kind: dynamic}
              LoadState: {type: string, kind: dynamic}
              Umbrella: {type: [string], kind: dynamic}
            actions: {Start: {}, Stop: {}}
        """,
}


@pytest.mark.slow
def test_a_unit_is_protected_under_its_short_name_its_aliases_and_its_umbrella(
    start_flags: Callable[..., HostedFlags], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_package(tmp_path / "site", "covey-units", UNITS, {"units": "covey_managed_units:Units"})
    monkeypatch.syspath_prepend(tmp_path / "site")
    flags = start_flags(1, units={})
    (node,) = flags.cluster
    resources = [{"class": "Service", "key": key} for key in ("nginx", "mysql", "postgresql@15-main")]
    assert node.covey("failover", "define", flags.file(resources=resources), "--no-wait").code == 0
    for unit in ("nginx", "mariadb", "postgresql"):
        with pytest.raises(errors.ResourceManaged):
            node.call("resources", "run", cls="Service", key=f"{unit}.service", action="Start")
    node.call("resources", "run", cls="Service", key="cron.service", action="Start")
