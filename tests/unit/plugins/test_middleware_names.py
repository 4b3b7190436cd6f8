"""Names of middleware: what they resolve to, and the errors for those that cannot be used."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from covey import Middleware
from covey.cli.config.commands import installed_plugins
from covey.config.node import check_node
from covey.controllers.kit import middleware_scaffold
from covey.controllers.kit.check import check_package
from covey.errors import NotFound, PluginError, UsageError
from covey.plugins.middleware import resolve_middleware
from support.nodes.fake_middleware import put_middleware


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path
    for name in [name for name in sys.modules if name.startswith("covey_")]:
        del sys.modules[name]


def test_names_become_new_objects_in_order_although_another_plugin_is_broken(site: Path) -> None:
    put_middleware(site, "gate", offers="{'a': Gate, 'b': 'covey_gate:Gate', 'unused': 'absent:Gate'}")
    put_middleware(site, "broken", "1 / 0")
    resolved = resolve_middleware(["a", Middleware(), "b"], Middleware)
    assert [type(each).__name__ for each in resolved] == ["Gate", "Middleware", "Gate"]
    assert resolve_middleware(["a"], Middleware)[0] is not resolved[0]


def test_an_unknown_name_gets_a_suggestion_and_names_the_broken_plugins(site: Path) -> None:
    put_middleware(site, "gate")
    put_middleware(site, "broken", "1 / 0")
    with pytest.raises(NotFound, match=r"did you mean 'gate'.*broken could not be loaded.*ZeroDivisionError"):
        resolve_middleware(["gaet"], Middleware)


def test_a_name_that_is_listed_or_supplied_twice_is_refused(site: Path) -> None:
    put_middleware(site, "gate")
    put_middleware(site, "another", offers="{'gate': Gate}")
    with pytest.raises(UsageError, match="listed twice"):
        resolve_middleware(["gate", "gate"], Middleware)
    with pytest.raises(PluginError, match=r"covey-another.*covey-gate"):
        resolve_middleware(["gate"], Middleware)


@pytest.mark.parametrize(
    ("code", "offers", "expected"),
    [
        ("1 / 0", "", "ZeroDivisionError.*covey_gate/__init__.py:2"),
        ("def Gate(): raise SystemExit(3)", "", "SystemExit"),
        ("class Gate: pass", "", "not a subclass of covey.Middleware"),
        ("", "{'gate': 'absent:Gate'}", "No module named 'absent'"),
        ("", "{'gate': covey.Middleware()}", "must be a class"),
        ("", "{'a b': covey.Middleware}", "the name 'a b'"),
        ("", "[covey.Middleware]", "list, not dict"),
    ],
)
def test_a_broken_plugin_is_named_with_its_fault(site: Path, code: str, offers: str, expected: str) -> None:
    put_middleware(site, "gate", code, offers)
    with pytest.raises(PluginError, match=f"middleware 'gate'.*{expected}.*covey-gate"):
        resolve_middleware(["gate"], Middleware)


def test_a_node_file_may_name_a_missing_middleware_but_none_twice(site: Path) -> None:
    put_middleware(site, "gate")
    file = site / "n1.yaml"
    file.write_text("node: {name: n1, adapters: [127.0.0.1/8]}\nsecurity: {mode: open}\nmiddleware: [gate, gaet, gate]")
    assert [(each.severity, each.code) for each in check_node(file, **installed_plugins())] == [
        ("warning", "config.unusable_middleware"),
        ("error", "config.duplicate_middleware"),
    ]


@pytest.mark.parametrize(
    ("marker", "name", "hint"),
    [
        ("covey.hookimpl", "covey_midleware", "did you mean covey_middleware?"),
        ("covey.hookimpl(tryfirst=True)", "middleware", "did you mean covey_middleware?"),
        ("covey.hookimpl(specname='covey_command')", "covey_middleware", "did you mean covey_commands?"),
        ("covey.hookimpl", "covey_tick", "the hooks are covey_component"),
        ("covey.hookimpl(optionalhook=True)", "covey_later", ""),
        ("covey.hookimpl(specname='covey_middleware')", "covey_more", ""),
        ("pytest.hookimpl", "pytest_configure", ""),
    ],
)
def test_plugin_check_warns_about_an_unknown_hook(tmp_path: Path, marker: str, name: str, hint: str) -> None:
    plan = middleware_scaffold.plan(tmp_path, "timing")
    plan.write()
    (plan.directory / "src/covey_timing/more.py").write_text(f"import covey, pytest\n@{marker}\ndef {name}(): pass\n")
    findings = [(each.severity, each.code, each.hint[: len(hint)]) for each in check_package(plan.directory)]
    assert findings == ([("warning", "plugin.unknown_hook", hint)] if hint else [])


def test_a_generated_class_is_named_after_its_middleware(tmp_path: Path) -> None:
    plan = middleware_scaffold.plan(tmp_path, "rate-limit")
    plan.write()
    assert "class RateLimitMiddleware(" in (plan.directory / "src/covey_rate_limit/middleware.py").read_text()


def test_an_error_of_opentelemetry_points_to_its_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("covey.plugins.middleware.resolve_name", lambda name: int("many"))
    with pytest.raises(PluginError, match="check the OTEL_"):
        resolve_middleware(["opentelemetry"], Middleware)
