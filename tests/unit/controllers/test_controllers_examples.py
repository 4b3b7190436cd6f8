"""The built-in controllers that the authors' guide offers as examples use only what any author may use."""

import ast
from pathlib import Path

import covey
import pytest

BUILTIN = Path(covey.__file__).parent / "controllers" / "builtin"


def find_private_imports(source: str) -> list[str]:
    """Return the imports of anything in covey but `from covey import PUBLIC_NAME` and the package's own modules."""
    private = []
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.ImportFrom(level=0, module="covey"):
                is_private = any(alias.name not in covey.__all__ for alias in node.names)
            case ast.ImportFrom(level=0, module=str(module)):
                is_private = module.startswith("covey.")
            case ast.ImportFrom():
                is_private = node.level > 1
            case ast.Import():
                is_private = any(alias.name.partition(".")[0] == "covey" for alias in node.names)
            case _:
                is_private = False
        if is_private:
            private.append(ast.unparse(node))
    return private


@pytest.mark.parametrize("name", ["host", "filesystem"])
def test_an_example_imports_only_public_names_and_its_own_modules(name: str) -> None:
    modules = list((BUILTIN / name).rglob("*.py"))
    assert modules
    assert not [(path.name, line) for path in modules for line in find_private_imports(path.read_text())]


@pytest.mark.parametrize(
    "source", ["from covey import bus", "from covey.bus import codec", "from ..exec import Exec", "import covey.bus"]
)
def test_a_private_import_is_detected(source: str) -> None:
    assert find_private_imports(source) == [source]
