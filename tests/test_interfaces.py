"""The interfaces that components call each other through match their handlers. `make check` runs this."""

import ast
from collections.abc import Iterator
from pathlib import Path

import covey
from covey.testing import check_interface
from support.handlers import handler_classes, modules_in


def test_each_interface_matches_its_handlers() -> None:
    modules = [module for package in ("bus", "components", "controllers") for module in modules_in(f"covey.{package}")]
    interfaces = {each for module in modules for each in vars(module).values() if isinstance(each, covey.Interface)}
    assert {interface.service for interface in interfaces} >= {"bus", "dcm", "registry", "resources"}
    problems = []
    for interface in interfaces:
        if not interface.service:  # Any component may implement it.
            continue
        try:
            check_interface(interface, *handler_classes(interface.service))
        except AssertionError as error:
            problems.append(str(error))
    assert not problems, "\n".join(sorted(problems))


def calls_by_string(path: Path) -> Iterator[str]:
    """Yield each call like `bus.call("dcm", "node_ls")`, whose method no type checker sees."""
    source = path.read_text()
    if ".call(" not in source and ".send(" not in source:
        return  # Parsing every file would take seconds.
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Call(func=ast.Attribute(attr="call" | "send"), args=[_, ast.Constant(value=str(verb)), *_]):
                if verb not in {"describe", "ping", "message"}:  # These are the same for every service.
                    yield f"{path}:{node.lineno}: {verb}"


def test_no_method_is_called_by_string() -> None:
    root = Path(__file__).resolve().parent.parent
    sources = [
        path for package in ("bus", "cli", "components", "controllers") for path in (root / package).rglob("*.py")
    ]
    assert len(sources) > 100
    assert not [call for path in sources for call in calls_by_string(path)]


def test_a_call_by_string_is_detected(tmp_path: Path) -> None:
    (tmp_path / "caller.py").write_text('bus.call("dcm", "node_ls")')
    assert list(calls_by_string(tmp_path / "caller.py")) == [f"{tmp_path}/caller.py:1: node_ls"]
