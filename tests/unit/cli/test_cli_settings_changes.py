"""How changes of the cluster's settings are printed, and how their versions are named."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import click
import pytest
from covey.bus.text.text_diff import differing_excerpts
from covey.cli.cluster.history import VERSION
from covey.cli.cluster.settings_file import _render_result, render_changes
from covey.components.interfaces.cluster_file import Applied, Change, NodeChange
from covey.components.operations.settings_change import Send, SettingsChange, prepare_apply, prepare_rollback
from covey.errors import BadArguments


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


@pytest.mark.parametrize(
    "send",
    [prepare_apply("covey: 1", "-", "-", prune=True, take_over=True, undefine=False), prepare_rollback(1, "web")],
)
async def test_a_change_whose_conditions_are_rejected_is_not_sent_without_them(send: Send) -> None:
    reject = AsyncMock(side_effect=BadArguments("invalid argument"))
    dcm = SimpleNamespace(
        cluster_apply=reject, cluster_rollback=reject, cluster_halted_steps=AsyncMock(return_value=[])
    )
    operation: Any = SimpleNamespace(dcm=lambda: dcm)
    change = SettingsChange(send, ["change"], lambda _: "", yes=False, if_version=0, if_reversible=True)
    with pytest.raises(BadArguments, match="invalid argument"):
        await change.commit(operation)
    (call,) = reject.await_args_list
    assert (call.kwargs["if_version"], call.kwargs["if_reversible"], call.kwargs["ask"][0]) == (0, True, "change")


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
