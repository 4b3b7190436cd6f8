"""The `backups` section and its writers, on nodes with a virtual clock."""

import json
import shutil
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request
from covey.components.management.cluster_file.apply import ClusterFileHandlers
from covey.components.registry import administration
from covey.errors import Denied, InvalidFile, ReservedKey
from covey.testing import HostedNode, clock, cluster, node

__all__ = ["clock", "cluster", "node"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]


def apply(node: HostedNode, directory: Path | str, **settings: Any) -> Any:
    text = json.dumps({"covey": 1, "backups": {"nightly": {"directory": str(directory), **settings}}})
    return node.call("dcm", "cluster_apply", text=text)


def wait_for(node: HostedNode, holds: Callable[[Any], bool]) -> Any:
    """Return the schedule's report once it satisfies a condition."""
    for _ in range(600):
        if holds(report := node.call("backups", "ls")[0]):
            return report
        node.clock.advance(0.5)
    raise AssertionError(report)


def wait_for_files(node: HostedNode, *sequences: int) -> list[Path]:
    report = wait_for(node, lambda report: tuple(file["sequence"] for file in report["nodes"][0]["files"]) == sequences)
    return [Path(file["file"]) for file in report["nodes"][0]["files"]]


def findings(node: HostedNode) -> set[str]:
    return {finding["code"].removeprefix("doctor.backup_") for finding in node.call("backups", "findings")}


def check_that_changes_need_an_admin(node: HostedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    original = ClusterFileHandlers.apply

    def as_operator(self: Any, request: Request, *more: Any, **options: Any) -> Any:
        return original(self, Request(request.service, request.node, Role.OPERATOR), *more, **options)

    with monkeypatch.context() as patch:
        patch.setattr(ClusterFileHandlers, "apply", as_operator)
        with pytest.raises(Denied, match="admin"):
            apply(node, node.state.parent / "elsewhere")
        with pytest.raises(Denied, match="admin"):  # An operator does not learn that this is a file.
            apply(node, Path(__file__).resolve())
        with pytest.raises(Denied, match="admin"):
            node.call("dcm", "cluster_rollback", version=1)
    with pytest.raises(ReservedKey):
        node.call("registry", "delete", key="/backups/nightly")


def check_that_findings_stay_without_the_component(node: HostedNode) -> None:
    """Otherwise an alert on an overdue backup would resolve when nothing takes backups at all."""

    def is_unreadable() -> bool:
        return "unreadable" in node.call("resources", "show", cls="Finding", key="doctor.backup_overdue", fresh=True)

    assert not is_unreadable()
    node.call("dcm", "plugin_block", name="backups", reason="a test")
    assert is_unreadable()
    node.call("dcm", "plugin_unblock", name="backups")
    node.call("dcm", "component_wake", name="backups")


def test_the_section_is_planned_dumped_and_rolled_back(node: HostedNode, tmp_path: Path, monkeypatch) -> None:
    def state() -> str:
        return next(row["state"] for row in node.call("dcm", "plugins") if row["name"] == "backups")

    node.call("dcm", "cluster_apply", text="covey: 1\nresponses: {note: {event: app.backups}}")
    with pytest.raises(InvalidFile, match="did you mean 'backups'"):
        node.call("dcm", "cluster_apply", text="covey: 1\nbackup: {}")
    assert state() != "running" and "backups" not in node.call("dcm", "cluster_dump")

    for directory, problem in {"relative": "not an absolute path", node.state / "b": "inside the state"}.items():
        with pytest.raises(InvalidFile, match=problem):
            apply(node, directory)

    assert "has one node" in apply(node, tmp_path, every="12h")["warnings"][0]
    assert node.call("dcm", "cluster_dump")["backups"] == {
        "nightly": {"directory": str(tmp_path), "every": "12h", "keep": 14}
    }
    assert not apply(node, tmp_path, every="720m", keep=14)["changed"]
    (path,) = wait_for_files(node, 1)
    assert node.call("dcm", "cluster_history")[-1]["changes"] == [
        {"section": "backups", "name": "nightly", "action": "create"}
    ]
    check_that_changes_need_an_admin(node, monkeypatch)
    node.call("dcm", "cluster_rollback", version=1)
    node.clock.jump("2d")
    node.clock.advance("2m")
    assert node.call("backups", "ls") == [] and list(tmp_path.iterdir()) == [path]


@pytest.mark.smoke
def test_backups_rotate_through_clock_steps_and_lost_files(node: HostedNode, tmp_path: Path) -> None:
    directory = tmp_path / "new" / "covey"
    apply(node, directory, every="1m", keep=2)
    (first,) = wait_for_files(node, 1)
    assert [stat.S_IMODE(path.stat().st_mode) for path in (directory, first)] == [0o700, 0o600]
    assert administration.read(first).store.get("/backups/nightly")
    assert findings(node) == {"single_copy"}
    strangers = [directory / first.name.replace(*pair) for pair in (("@n1.", "@n2."), ("nightly", "other"))]
    strangers.append(directory / "manual.backup")
    for path in strangers:
        shutil.copy(first, path)

    node.clock.jump("30d")
    wait_for_files(node, 2, 1)
    node.clock.jump(-60 * 86400)
    node.clock.advance("30s")
    assert 30 <= round(wait_for(node, bool)["age_seconds"]) < 60
    node.clock.advance("30s")
    newest, _ = wait_for_files(node, 3, 2)

    # A new writer, as after a restart, finds the newest file corrupt and the one before it in the future.
    content = newest.read_bytes()
    with newest.open("r+b") as file:  # The old writer may be listing the files, and must not find this one truncated.
        file.write(content[:-9] + bytes([content[-9] ^ 1]) + content[-8:])
    apply(node, directory, every="1h", keep=2)
    quarantined = newest.with_suffix(".corrupt")
    wait_for(node, lambda report: quarantined.exists() and report["copies"] == 1)
    kept = wait_for_files(node, 3, 2)
    apply(node, directory, every="2h", keep=2)
    node.clock.advance("10s")
    assert wait_for_files(node, 3, 2) == kept
    assert set(directory.iterdir()) == {*kept, quarantined, *strangers}

    shutil.rmtree(directory)
    wait_for_files(node, 1)


def test_a_full_disk_is_reported_and_the_last_backup_stays(node: HostedNode, tmp_path: Path, monkeypatch) -> None:
    apply(node, tmp_path, every="10s", keep=1)
    wait_for(node, lambda report: report["copies"] == 1)
    full = shutil.disk_usage(tmp_path)._replace(free=0)
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "disk_usage", lambda _: full)
        report = wait_for(node, lambda report: report["overdue"] and report["nodes"][0]["error"])
        assert "has 0 bytes free" in report["nodes"][0]["error"] and report["age_seconds"] > 20
        assert findings(node) == {"overdue", "failing"}
        (path,) = tmp_path.iterdir()
        assert str(path) == report["nodes"][0]["files"][0]["file"]
        check_that_findings_stay_without_the_component(node)
    wait_for(node, lambda report: not report["overdue"] and not report["nodes"][0]["error"])


def test_lowering_keep_makes_room_on_a_full_disk(node: HostedNode, tmp_path: Path, monkeypatch) -> None:
    usage = shutil.disk_usage(tmp_path)
    monkeypatch.setattr(
        shutil, "disk_usage", lambda _: usage._replace(free=0) if len([*tmp_path.iterdir()]) > 2 else usage
    )
    apply(node, tmp_path, every="10s", keep=14)
    wait_for(node, lambda report: report["nodes"][0]["error"])
    wait_for_files(node, 3, 2, 1)
    apply(node, tmp_path, every="10s", keep=1)
    wait_for_files(node, 4)
