"""pluggy hook wrappers see and change results, and hook plugins fail alone."""

import textwrap
from collections.abc import Callable
from pathlib import Path

import pytest
from covey.plugins import timed_import
from covey.plugins.manager import PluginManager

Install = Callable[..., Path]


def plugin(install: Install, name: str, style: str, body: str) -> None:
    text = f"import covey\n@covey.hookimpl({style})\ndef covey_commands():\n{textwrap.indent(body, '    ')}\n"
    install(f"covey-{name}", {f"covey_{name}.py": text}, {"covey": {name: f"covey_{name}"}})


def called(install: Install) -> tuple[PluginManager, list[tuple[str, list[str]]]]:
    plugin(install, "plain", "", "return ['a']")
    manager = PluginManager()
    manager.load("covey")
    return manager, [one for one in manager.call("covey_commands") if isinstance(one[1][0], str)]


@pytest.mark.parametrize(
    ("style", "body", "results"),
    [
        ("wrapper=True", "return (yield)", [("plain", ["a"])]),
        ("wrapper=True", "return [['b'], *(yield)]", [("outer", ["b"]), ("plain", ["a"])]),
        ("wrapper=True", "return [['A'] if one == ['a'] else one for one in (yield)]", [("plain", ["A"])]),
        ("hookwrapper=True", "yield", [("plain", ["a"])]),
        ("hookwrapper=True", "(yield).get_result().append(['b'])", [("plain", ["a"]), ("outer", ["b"])]),
        ("hookwrapper=True", "(yield).force_result([])", []),
    ],
)
def test_a_wrapper_changes_the_results(install: Install, style: str, body: str, results: object) -> None:
    plugin(install, "outer", style, body)
    manager, found = called(install)
    assert found == results
    assert {status.state for status in manager.status("covey")} == {"running"}


def test_wrappers_nest_in_pluggy_order(install: Install) -> None:
    for name, order in (("a", "tryfirst=True"), ("b", ""), ("c", ""), ("d", "trylast=True")):
        plugin(install, name, f"wrapper=True, {order}", f"return [*(yield), ['{name}']]")
    assert [name for name, _ in called(install)[1]] == ["plain", "d", "b", "c", "a"]


@pytest.mark.filterwarnings("ignore::pluggy.PluggyTeardownRaisedWarning")
@pytest.mark.parametrize(
    ("style", "body", "reason"),
    [
        ("wrapper=True", "raise ValueError('early')\nyield", "ValueError: early"),
        ("wrapper=True", "yield\nraise ValueError('late')", "ValueError: late"),
        ("hookwrapper=True", "yield\nraise ValueError('late')", "ValueError: late"),
        ("wrapper=True", "yield", "the wrapper returned NoneType, not a list"),
        ("wrapper=True", "yield\nreturn [7]", "returned int, not list"),
        ("wrapper=True", "yield\nyield", "second yield"),
    ],
)
def test_a_bad_wrapper_fails_alone(install: Install, style: str, body: str, reason: str) -> None:
    plugin(install, "outer", style, body)
    manager, found = called(install)
    assert found == [("plain", ["a"])]
    (failed,) = [status for status in manager.status("covey") if status.state == "failed"]
    assert failed.name == "outer"
    assert reason in failed.reason


def test_a_hook_plugin_that_hangs_on_import_fails_alone(install: Install, monkeypatch: pytest.MonkeyPatch) -> None:
    install("covey-stuck", {"covey_stuck.py": "import time\ntime.sleep(600)"}, {"covey": {"stuck": "covey_stuck"}})
    monkeypatch.setattr(timed_import, "_timed_out", set())
    with monkeypatch.context() as patch:
        patch.setattr(timed_import, "IMPORT_TIMEOUT_SECONDS", 0.05)
        PluginManager().load("covey", ["stuck"])
    manager, found = called(install)  # does not wait again
    assert found == [("plain", ["a"])]
    assert "stuck: failed: import: it did not finish" in manager.why("stuck")
