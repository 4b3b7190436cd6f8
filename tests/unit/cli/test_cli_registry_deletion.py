"""`covey registry delete --prefix`: its arguments, its confirmation, and its report of a partial deletion."""

from typing import Any

import pytest
from covey.cli.registry import deletion
from covey.errors import NoQuorum


class FakeRegistry:
    """Keys with their revisions. Its transactions fail after `max_transactions`."""

    def __init__(self, bus: Any, count: int) -> None:
        self.keys = {f"/app/{number:03}": 1 for number in range(count)}
        self.max_transactions = 10
        bus.responses["registry", "ls"] = self.ls
        bus.responses["registry", "txn"] = self.txn

    def ls(self, prefix: str, limit: int, after: str = "") -> Any:
        items = [{"key": key, "value": 0, "mod_revision": self.keys[key]} for key in sorted(self.keys) if key > after]
        revision = max(self.keys.values(), default=1)
        return {"items": items[:limit], "revision": revision, "consistency": "linear", "more": len(items) > limit}

    def txn(self, compare: Any, then: Any) -> Any:
        if not self.max_transactions:
            return NoQuorum("the primary is gone")
        self.max_transactions -= 1
        for operation in then:
            del self.keys[operation.key]
        return {"revision": 1, "succeeded": True}


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "nothing to delete"),
        (["/app/a", "--prefix", "/app/"], "cannot be combined"),
        (["--prefix", "/", "--yes"], "reserved"),
        (["--prefix", "", "--yes"], "does not begin with a slash"),
        (["--prefix", "/app/"], "Delete 3 keys with the prefix /app/?"),
    ],
)
def test_an_invalid_or_unconfirmed_deletion_deletes_nothing(covey, bus, arguments: list[str], message: str) -> None:
    registry = FakeRegistry(bus, 3)
    result = covey("registry", "delete", *arguments)
    assert result.exit_code != 0 and message in result.stderr
    assert len(registry.keys) == 3


def test_a_key_that_is_written_during_the_prompt_is_kept(covey, bus, monkeypatch) -> None:
    registry = FakeRegistry(bus, 3)
    monkeypatch.setattr(deletion, "confirm", lambda *_: registry.keys.update({"/app/new": 2}))
    result = covey("registry", "delete", "--prefix", "/app/")
    assert (result.exit_code, result.stdout, list(registry.keys)) == (0, "deleted 3 keys\n", ["/app/new"])
    assert "kept 1 key written after revision 1" in result.stderr


def test_a_failure_reports_how_many_keys_were_deleted(covey, bus) -> None:
    FakeRegistry(bus, 250).max_transactions = 2
    result = covey("registry", "delete", "--prefix", "/app/", "--yes")
    assert result.exit_code != 0 and "deleted 200 keys before this error" in result.stderr
