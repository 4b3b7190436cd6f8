"""How changes of the cluster's settings are printed, and how their versions are named."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import click
import pytest
from covey.cli.cluster.history import VERSION
from covey.cli.cluster.settings_file import _render_result, render_changes
from covey.components.client.operations.removals import resources_to_undefine
from covey.components.client.operations.settings_change import (
    Send,
    SettingsChange,
    newer_options,
    prepare_apply,
    prepare_rollback,
)
from covey.components.interfaces.cluster_file import Applied, Change, NodeChange, RolledBack
from covey.components.management.declared.model.removal_table import Origin, Reason, ability_of, decide
from covey.config.utilities.text_diff import differing_excerpts
from covey.controllers.schema.key_notation import UNIT_CLASS
from covey.errors import BadArguments, NoVerb, Refused


def rendered(before: Any, after: Any) -> list[Any]:
    change = Change("controllers", "exec", "update", before, after)
    return list(render_changes([change]))[1:]


def test_only_the_changed_values_are_printed_by_path() -> None:
    before = {"options": {"same": {"a": 1}, "Marker": {"command": ["true"], "gone": {"a": 1}, "null": None}}}
    after = {"options": {"same": {"a": 1}, "Marker": {"command": ["false"], "empty": {}}, "a.b": 2}}
    assert rendered(before, after) == [
        '    options.Marker.command: ["true"] -> ["false"]',
        "    options.Marker.empty: (unset) -> {}",
        "    options.Marker.gone.a: 1 -> (unset)",
        "    options.Marker.null: null -> (unset)",
        '    options."a.b": (unset) -> 2',
    ]


def test_an_option_that_an_older_daemon_rejects_is_refused_and_not_dropped() -> None:
    with pytest.raises(Refused, match="without --owner"), newer_options(version=None, owner="") as options:
        assert options == {"owner": ""}
        raise BadArguments("unknown argument")


@pytest.mark.parametrize(
    "send",
    [prepare_apply("covey: 1", "-", "-", prune=True, take_over=True, undefine=False), prepare_rollback(1, "web")],
)
async def test_if_reversible_is_refused_on_a_node_that_would_not_check_it(send: Send) -> None:
    async def reject(**arguments: Any) -> None:
        assert arguments["if_reversible"]
        raise BadArguments("unknown argument")

    async def lack_method() -> None:
        raise NoVerb("unknown method")

    dcm = SimpleNamespace(cluster_apply=reject, cluster_rollback=reject, cluster_halted_steps=lack_method)
    operation: Any = SimpleNamespace(dcm=lambda: dcm)
    change = SettingsChange(send, ["change"], lambda _: "", yes=True, if_reversible=True)
    with pytest.raises(Refused, match=r"older release without .* or --if-reversible"):
        await change.commit(operation)


def test_a_new_entry_lists_its_values_by_path() -> None:
    assert rendered(None, {"options": {"a": {"b": 1}}}) == ["    options.a.b: 1"]


def test_long_texts_are_printed_as_a_diff_without_control_characters() -> None:
    same = "".join(f"line {number}\n" for number in range(9))
    assert rendered({"Text": same + "old\n"}, {"Text": same + "\x1b[2J\rnew"}) == [
        "    Text:",
        *(f"      {line}" for line in ("@@ -7,4 +7,4 @@", " line 6", " line 7", " line 8", "-old")),
        "      +\\x1b[2J\\rnew",
        "      \\ no line break at the end",
    ]
    assert rendered({"A": "x" * 99 + "1"}, {"A": "x" * 99 + "2"})[2:] == [f"      -{'x' * 99}1", f"      +{'x' * 99}2"]
    assert rendered(None, {"Text": "a\n" * 600})[-1] == "      … and 101 more lines"


def test_excerpts_of_long_texts_show_the_difference() -> None:
    assert differing_excerpts("x" * 99 + "1", "x" * 99) == (f"…{'x' * 20}1", f"…{'x' * 20}")


@pytest.mark.parametrize("text", ["0", "last", str(2**63)])
def test_an_invalid_version_points_to_the_history(text: str) -> None:
    with pytest.raises(click.BadParameter, match="they start at 1, and `covey cluster history` lists them"):
        VERSION.convert(text, None, None)


def test_an_unchanged_file_is_not_said_to_match_resources_that_are_unknown() -> None:
    unknown = NodeChange("resources", "www", ["n1"], "Record", "www", "unknown", "the backend is down")
    result = Applied(plan=False, changed=False, changes=[], node_changes=[unknown], kept={}, revision=None)
    *_, summary = _render_result(result)
    assert summary == "no changes: the settings already match the file, but the resources above may not"


@pytest.mark.parametrize("cls", ["File", "Role", UNIT_CLASS])
@pytest.mark.parametrize("origin", [Origin.CREATED, Origin.ADOPTED])
def test_a_plan_of_release_0_6_is_read_by_the_table_of_removals(cls: str, origin: Origin) -> None:
    row = NodeChange("resources", "a", ["n1"], cls, "a", "release", "", is_adopted=origin is Origin.ADOPTED)
    fields = {"plan": True, "changed": True, "changes": [], "node_changes": [row], "kept": {}, "revision": None}
    for reason, plan in {
        Reason.DROPPED: Applied(**fields),
        Reason.ROLLED_BACK: RolledBack(**fields, version=1),
    }.items():
        decision = decide(reason, origin, ability_of(cls, can_restore=cls == "File"))
        assert bool(resources_to_undefine(plan)) == (decision.outcome != "leave")
