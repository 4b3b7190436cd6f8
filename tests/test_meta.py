"""Structural checks of the repository: layers, purity, imports and packaging."""

import ast
import importlib
import inspect
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from pathlib import Path

import covey
import pytest

pytestmark = pytest.mark.xdist_group("meta")  # One worker then parses all sources once.

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = ("apps", "bus", "cli", "components", "config", "controllers", "plugins")
SOURCES = sorted(
    path.relative_to(ROOT)
    for path in [*ROOT.glob("*.py"), *(p for package in PACKAGES for p in (ROOT / package).rglob("*.py"))]
)
LAYERS = {
    "errors": -1,
    "config": 0,
    "plugins": 1,
    "bus": 1,
    "controllers": 2,
    "components": 3,
    "apps": 3,
    "cli": 4,
    "testing": 4,
}
COMPONENT_PACKAGES = (
    "system", "interfaces", "records", "policy", "client", "operations", "replay",
    "apps", "queue", "registry", "liveness", "groups", "sections", "resources", "dcm", "daemon",
    "management/alerts", "management/declared", "management/cluster_file", "management/diagnostics",
    "management/backups", "management/failover",
)  # fmt: skip
"""The packages in `components/`. Each may import only those before it."""
ON_DEMAND = {
    (Path("components/client/connection.py"), "covey.components.operations.cluster.Cluster"),
    (Path("components/client/connection.py"), "covey.components.operations.nodes.Nodes"),
    (Path("components/client/blocking/connection.py"), "covey.components.operations.blocking.SyncCluster"),
    (Path("components/client/blocking/connection.py"), "covey.components.operations.blocking.SyncNodes"),
}
"""The only imports against that order: the properties `cluster` and `nodes` of a connection load the operations."""
MANAGEMENT = Path("components/management")
BUILTIN_PLUGINS = Path("plugins/builtin")
"""The plugins that a third party could have written. They are outside the layers."""
APPS = Path("apps")
"""`covey.App`, which a third party could have written too."""
MODEL_COMPONENT = Path("examples/component-tally/src")
"""The manual's model of a component."""
IMPURE_MODULES = {
    "asyncio", "concurrent", "ctypes", "fcntl", "logging", "multiprocessing", "os", "psutil", "random", "secrets",
    "select", "selectors", "shutil", "signal", "socket", "subprocess", "tempfile", "threading", "time", "uuid", "zmq",
}  # fmt: skip
IMPURE_CALL = re.compile(
    r"(open|print)\(|Random\(\)|.*\bdate(time)?\.(now|utcnow|today)\("
    r"|.*\.((read|write)_(text|bytes)|exists|glob|iterdir|mkdir|stat|unlink)\("
)
# Listed explicitly, so that rewording a docstring cannot exempt a module.
PURE = {Path(line) for line in (ROOT / "tests" / "pure_modules.txt").read_text().split()}


@cache
def parse_source(path: Path) -> ast.Module:
    return ast.parse((ROOT / path).read_text())


@pytest.fixture(scope="module", autouse=True)
def _free_syntax_trees() -> Iterator[None]:
    """The trees have a million objects, which would slow down every later garbage collection."""
    yield
    parse_source.cache_clear()


def walk_statements(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the statements below a node. Unlike `ast.walk`, skip the expressions, which are most of a tree."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.stmt | ast.excepthandler | ast.match_case):
            yield child
            yield from walk_statements(child)


@cache
def list_imports(path: Path) -> list[tuple[int, str]]:
    """Return (line, absolute dotted name) of every import of a source file; `from . import x` gives the module x."""
    statements = walk_statements(parse_source(path))
    return [(node.lineno, name) for node in statements for name in imported_names(path, node)]


def imported_names(path: Path, node: ast.AST) -> list[str]:
    """Return the names that an AST node imports."""
    if isinstance(node, ast.Import):
        return [alias.name for alias in node.names]
    if not isinstance(node, ast.ImportFrom):
        return []
    package = ("covey", *path.parent.parts)
    base = list(package[: len(package) - node.level + 1]) if node.level else []
    name = ".".join([*base, *([node.module] if node.module else [])])
    return [f"{name}.{alias.name}" for alias in node.names]


def import_time_statements(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the statements below a node that are run when its module is imported."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.If) and "TYPE_CHECKING" in ast.unparse(child.test):
            continue
        if isinstance(child, ast.stmt | ast.excepthandler) and not isinstance(
            child, ast.FunctionDef | ast.AsyncFunctionDef
        ):
            yield child
            yield from import_time_statements(child)


def top_level(path: Path) -> str:
    """Return the top-level package or module that a source file belongs to."""
    return path.parts[0].removesuffix(".py")


def component_package(path: Path) -> str | None:
    """Return which of `COMPONENT_PACKAGES` contains a path."""
    return next((name for name in COMPONENT_PACKAGES if path.is_relative_to(f"components/{name}")), None)


def test_imports_follow_the_layers() -> None:
    violations = []
    for path, (line, name) in [(source, entry) for source in SOURCES for entry in list_imports(source)]:
        parts = name.split(".")
        if parts[0] in LAYERS or parts[0] in ("cli", "components"):
            violations.append(f"{path}:{line}: '{name}' would be imported a second time, outside covey")
        if parts[0] != "covey" or len(parts) < 2 or parts[1] not in LAYERS or path == Path("__init__.py"):
            continue
        if path.is_relative_to(BUILTIN_PLUGINS):
            continue
        importer, target = top_level(path), parts[1]
        if importer != target and LAYERS[target] >= LAYERS[importer]:
            violations.append(
                f"{path}:{line}: {importer} (layer {LAYERS[importer]}) imports {target} (layer {LAYERS[target]})"
            )
        own, other = component_package(path), component_package(Path(*parts[1:]))
        if own and other and COMPONENT_PACKAGES.index(other) > COMPONENT_PACKAGES.index(own):
            if (path, name) in ON_DEMAND:
                continue
            violations.append(f"{path}:{line}: {own} imports {other}, which is above it")
    assert not violations, "\n".join(violations)


def test_connecting_loads_no_code_of_a_server() -> None:
    code = "import covey, sys; covey.connect, covey.connect_sync; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    components = {name.split(".")[2] for name in loaded if name.startswith("covey.components.")}
    assert components == {"client", "interfaces", "policy", "records", "system"}
    assert not [name for name in loaded if name.startswith("covey.bus.server")]


def test_a_starting_node_loads_no_code_that_plans() -> None:
    code = "import sys, covey.components.daemon.process.supervisor as s; s.import_components(); print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    package = "covey.components.management.declared.apply."
    assert [name for name in loaded if name.startswith(package)] == [f"{package}section"]


def test_only_the_registry_knows_its_engines() -> None:
    inside = re.compile(r"covey\.components\.registry\.(admin|etcd|machine|raft|requests|runtime|state|storage)\b")
    violations = [
        f"{path}:{line} imports {name}; use the registry service or registry.administration"
        for path in SOURCES
        for line, name in list_imports(path)
        if path.parts[:2] != ("components", "registry") and inside.match(name)
    ]
    assert not violations, "\n".join(violations)


def test_only_the_registry_imports_the_queue_and_only_for_its_puts() -> None:
    queue = Path("components/queue")
    importers = find_importers(queue)
    assert {component_package(path) for path in importers} == {"registry"}
    names = [name for path in importers for _, name in list_imports(path) if name.startswith("covey.components.queue.")]
    modules = {queue / f"{name.split('.')[3]}.py" for name in names}
    assert modules <= PURE


def find_private_uses(path: Path, module: ast.Module) -> Iterator[str]:
    """Yield what a built-in plugin, `APPS` or `MODEL_COMPONENT` uses of covey, but a third party could not."""
    parent = next((each for each in (BUILTIN_PLUGINS, MODEL_COMPONENT) if path.is_relative_to(each)), Path())
    subpath = path.relative_to(parent).parts[1:]
    public = {"covey", "covey.__version__", *(f"covey.{name}" for name in covey.__all__)}
    for node in ast.walk(module):
        names = imported_names(path, node)
        match node:
            case ast.ImportFrom(level=level) if level > len(subpath):
                yield f"{path}:{node.lineno}: a relative import leaves the plugin"
            case ast.ImportFrom(level=level) if level:
                continue
            case ast.Attribute(value=ast.Name(id="covey")):
                names = [f"covey.{node.attr}"]
            case ast.Attribute(attr=attribute) if re.fullmatch(r"_\w*[^_]", attribute):
                if ast.unparse(node.value) not in ("self", "os"):  # `os._exit` is public.
                    yield f"{path}:{node.lineno}: {attribute} is private"
        for name in names:
            if name.partition(".")[0] == "covey" and name not in public:
                yield f"{path}:{node.lineno}: {name} is private"


@pytest.mark.parametrize("package", [BUILTIN_PLUGINS, APPS], ids=str)
def test_built_in_plugins_and_apps_use_only_public_names(package: Path) -> None:
    paths = [path for path in SOURCES if path.is_relative_to(package)]
    assert paths
    assert not [use for path in paths for use in find_private_uses(path, parse_source(path))]


def test_the_model_of_a_component_uses_only_public_names() -> None:
    paths = [path.relative_to(ROOT) for path in (ROOT / MODEL_COMPONENT).rglob("*.py")]
    assert paths
    assert not [use for path in paths for use in find_private_uses(path, parse_source(path))]


@pytest.mark.parametrize(
    "code",
    [
        "from covey.components.records.hold import HOLD_KEY",
        "from covey import components",
        "import covey.bus",
        "covey.bus.loop",
        "from .... import Message",
        "from ..tracing import export",
        "bus.registry._bus",
    ],
)
def test_a_private_use_by_a_plugin_is_detected(code: str) -> None:
    assert list(find_private_uses(BUILTIN_PLUGINS / "celery" / "example.py", ast.parse(code)))


def find_importers(package: Path) -> set[Path]:
    """Return the modules outside a package that import from it."""
    prefix = ".".join(["covey", *package.parts, ""])
    others = [path for path in SOURCES if not path.is_relative_to(package)]
    return {path for path in others for _, name in list_imports(path) if f"{name}.".startswith(prefix)}


def test_nothing_imports_a_built_in_plugin() -> None:
    assert not find_importers(BUILTIN_PLUGINS)


def test_only_the_commands_import_the_management_features() -> None:
    assert {top_level(path) for path in find_importers(MANAGEMENT)} == {"cli"}


def test_the_core_names_no_module_of_the_management_features() -> None:
    """A name in a string, such as that of a public name's module, can be imported too."""
    core = [path for path in SOURCES if top_level(path) != "cli" and not path.is_relative_to(MANAGEMENT)]
    naming = {path for path in core if "components.management" in (ROOT / path).read_text()}
    node_log = Path("components/dcm/storage/node_log.py")  # It only compares the names of loggers.
    process = Path("controllers/builtin/process/__init__.py")  # It only compares command lines.
    assert naming == {Path("plugins/management.py"), node_log, process}


@pytest.mark.parametrize("name", ["backups", "failover"])
def test_no_component_imports_an_optional_one(name: str) -> None:
    assert not [path for path in find_importers(Path("components/management", name)) if top_level(path) == "components"]


def test_the_core_knows_failover_only_through_its_interface() -> None:
    """No other component names one of its modules in a string, or retypes its registry prefixes."""
    core = [path for path in SOURCES if component_package(path) not in (None, "management/failover")]
    core.remove(Path("components/records/failover.py"))
    private = re.compile(r"""(components|management)\.failover|["']/failover/""")
    assert not [path for path in core if private.search((ROOT / path).read_text())]


def claims_purity(path: Path) -> bool:
    """The convention is "Pure: no I/O." in the module docstring, but any use of the word there is a claim."""
    return path.name == "machine.py" or bool(
        re.search(r"\bpure\b", ast.get_docstring(parse_source(path)) or "", re.IGNORECASE)
    )


def find_impurities(path: Path, module: ast.Module) -> Iterator[str]:
    """Yield the imports and calls that give a module direct access to I/O, clocks, randomness or threads."""
    for node in ast.walk(module):
        for name in imported_names(path, node):
            if name.partition(".")[0] in IMPURE_MODULES and name != "random.Random":  # callers inject a seeded one
                yield f"{path}:{node.lineno}: imports {name}"
        if isinstance(node, ast.Call) and IMPURE_CALL.match(ast.unparse(node)):
            yield f"{path}:{node.lineno}: calls {ast.unparse(node.func)}"


def test_pure_modules_do_no_io() -> None:
    claimed = {path for path in SOURCES if claims_purity(path)}
    violations = [impurity for path in sorted(claimed | PURE) for impurity in find_impurities(path, parse_source(path))]
    assert not violations, "\n".join(violations)


@pytest.mark.parametrize(
    "code",
    ["import os.path", "def f(): from time import time", "Random()", "open(name)", "datetime.now()", "a.read_text()"],
)
def test_impure_code_is_detected(code: str) -> None:
    assert list(find_impurities(Path("example.py"), ast.parse(code)))


def test_every_module_has_a_docstring() -> None:
    undocumented = [str(path) for path in SOURCES if not (ast.get_docstring(parse_source(path)) or "").strip()]
    assert not undocumented, undocumented


def test_every_package_of_components_is_ordered_and_described() -> None:
    others = {path.parent for path in SOURCES if path.parts[0] == "components" and not component_package(path)}
    assert others == {Path("components"), Path("components/management")}
    for name in (*COMPONENT_PACKAGES, "management"):
        directory = ROOT / "components" / name
        assert (directory / "README.md").is_file(), f"components/{name} lacks a README.md"


def test_each_module_imports_alone() -> None:
    """Without import-time cycles, a module imports the same way in any order."""
    names = {".".join(["covey", *path.with_suffix("").parts]).removesuffix(".__init__"): path for path in SOURCES}
    needs: dict[str, set[str]] = {}
    for name, path in names.items():
        dotted_names = {
            dotted for node in import_time_statements(parse_source(path)) for dotted in imported_names(path, node)
        }
        modules = {dotted if dotted in names else dotted.rpartition(".")[0] for dotted in dotted_names}
        packages = {
            ".".join(dotted.split(".")[:depth]) for dotted in modules for depth in range(1, dotted.count(".") + 1)
        }
        own = {package for package in packages if name.startswith(f"{package}.")}
        needs[name] = (modules | (packages - own)) & set(names) - {name}
    order = list(TopologicalSorter(needs).static_order())  # a CycleError names the cycle
    code = "import importlib, sys\nfor name in sys.argv[1:]: importlib.import_module(name)"
    result = subprocess.run(
        [sys.executable, "-W", "error", "-c", code, *order], capture_output=True, text=True, check=False
    )
    assert (result.returncode, len(order)) == (0, len(names)), result.stderr


def test_every_error_has_a_unique_code_and_a_docstring() -> None:
    errors = importlib.import_module("covey.errors")
    classes = [
        error_class
        for error_class in vars(errors).values()
        if inspect.isclass(error_class) and issubclass(error_class, errors.CoveyError)
    ]
    codes = [error_class.code for error_class in classes]
    assert len(codes) == len(set(codes))
    for error_class in classes:
        assert error_class.__doc__, error_class  # Unlike `inspect.getdoc`, this is not inherited.
        assert error_class.exit_code in errors.EXIT_CODES, error_class


def test_the_package_lists_every_directory() -> None:
    listed = set(_pyproject()["tool"]["setuptools"]["packages"])
    actual = {".".join(["covey", *path.parent.parts]) for path in SOURCES if path.name == "__init__.py"}
    assert listed == actual


def test_package_data_lists_every_data_file() -> None:
    listed = _pyproject()["tool"]["setuptools"]["package-data"].items()
    packaged = {path for name, globs in listed for glob in globs for path in _package_directory(name).glob(glob)}
    actual = {
        ROOT / name for name in _tracked_files() if name.startswith(PACKAGES) and not name.endswith((".py", ".md"))
    }
    assert packaged == actual | {ROOT / "py.typed"}


def _package_directory(package: str) -> Path:
    return ROOT.joinpath(*package.split(".")[1:])


def _tracked_files() -> list[str]:
    return subprocess.run(["git", "ls-files"], cwd=ROOT, capture_output=True, text=True, check=True).stdout.split()


def test_pytest_collects_every_file_that_has_tests() -> None:
    uncollected = [path for path in (ROOT / "tests").rglob("*.py") if not path.name.startswith("test_")]
    hidden = [path for path in uncollected if re.search(r"^(async )?def test_", path.read_text(), re.MULTILINE)]
    assert not hidden, "name these test_*.py, and give them the marker `long` if CI cannot run them"


def test_no_file_has_a_merge_conflict() -> None:
    found = subprocess.run(["git", "grep", "-InE", "^(<{7}|>{7}) "], cwd=ROOT, capture_output=True, check=False)
    assert (found.returncode, found.stdout) == (1, b"")


def test_top_level_stays_small() -> None:
    top = {name.partition("/")[0] for name in _tracked_files()}
    allowed = {
        *PACKAGES,
        "tests",
        "docs",
        "examples",
        "bench",
        ".ci",
        "__init__.py",
        "errors.py",
        "testing.py",
        "py.typed",
    }
    allowed |= {"pyproject.toml", "README.md", "CHANGELOG.md", "LICENSE", "Makefile", ".gitignore"}
    allowed |= {"CONTRIBUTING.md", "SECURITY.md", ".python-version"}
    assert top <= allowed, sorted(top - allowed)


def _pyproject() -> dict[str, dict[str, dict[str, list[str]]]]:
    tomllib = importlib.import_module("tomllib")
    return tomllib.loads((ROOT / "pyproject.toml").read_text())  # type: ignore[no-any-return]


def test_the_version_matches_pyproject() -> None:
    assert covey.__version__ == _pyproject()["project"]["version"]


def test_the_dev_extra_includes_the_test_extra() -> None:
    extras = _pyproject()["project"]["optional-dependencies"]
    assert set(extras["test"]) <= set(extras["dev"])


def test_every_pure_module_is_listed() -> None:
    assert not {path for path in SOURCES if claims_purity(path)} - PURE, "add these to tests/pure_modules.txt"


def find_import_cycles() -> Iterator[str]:
    """Yield the cycles among the modules and sub-packages of each package, including lazy and type-only imports."""
    names = {".".join(["covey", *path.with_suffix("").parts]).removesuffix(".__init__"): path for path in SOURCES}
    graph: dict[Path, dict[Path, str]] = {}
    for path in SOURCES:
        for line, name in list_imports(path):
            target = names.get(name) or names.get(name.rpartition(".")[0])
            if target is None or path in (target, Path("__init__.py")):  # the root re-exports the public API
                continue
            if (path, name) in ON_DEMAND:
                continue
            if path.is_relative_to(BUILTIN_PLUGINS) and not target.is_relative_to(BUILTIN_PLUGINS):
                continue  # Nothing imports a built-in plugin, although it is inside a package that all layers import.
            depth = next(n for n in range(1, len(path.parts) + 1) if path.parts[:n] != target.parts[:n])
            importer, imported = Path(*path.parts[:depth]), Path(*target.parts[:depth])
            graph.setdefault(importer, {}).setdefault(imported, f"{path}:{line} imports {target}")
    while True:
        try:
            TopologicalSorter(graph).prepare()
            return
        except CycleError as error:
            yield "; ".join(graph[importer].pop(imported) for importer, imported in pairwise(reversed(error.args[1])))


def test_modules_and_packages_form_no_import_cycle() -> None:
    assert not list(find_import_cycles())


def find_citations() -> list[str]:
    """Return the lines that cite design documents, which are not part of the repository."""
    cited = re.compile(rb"\b(%s)\b" % b"spec|design|interfaces".upper())
    return [
        f"{name}:{number}"
        for name in _tracked_files()
        for number, line in enumerate((ROOT / name).read_bytes().splitlines(), 1)
        if cited.search(line)
    ]


def test_nothing_cites_a_document_outside_the_repository() -> None:
    assert not find_citations(), "state the fact in place"


def test_each_walkthrough_links_to_the_next_page_of_the_index() -> None:
    names = re.findall(r"\]\(start/([\w-]+\.md)\)", (ROOT / "docs/index.md").read_text())
    assert sorted(names) == sorted(page.name for page in ROOT.glob("docs/start/*.md"))
    for name, following in pairwise(names):
        assert re.findall(r"Next, .*?\]\((.+?)\)", (ROOT / "docs/start" / name).read_text()) == [following], name
