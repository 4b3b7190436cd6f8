"""Run the documentation's examples against real clusters, and check the files that it refers to."""

import re
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path

import covey
import pytest
import yaml
from covey.cli.lab.scenario import load_scenario
from covey.config.node import check_node
from covey.controllers.kit.check import check_package
from covey.controllers.kit.scaffold import plan
from covey.controllers.runtime.options import known_options
from covey.controllers.schema.description import read_description
from covey.plugins.manager import PluginManager
from support.daemon_logs import following
from support.manual import BLOCK, PAGES, ROOT, build_script, run_page

EXTENDED_PAGES = {"automation.md", "clusters.md", "components.md", "first-failover.md", "how-to.md", "nodes.md"}
"""Pages whose examples take too long for CI."""


def blocks(page: Path, *languages: str) -> list[tuple[str, str]]:
    """Return (language, text) of the page's code blocks in those languages."""
    return [(match[1], match[2]) for match in BLOCK.finditer(page.read_text()) if match[1] in languages]


def pages_with(*languages: str) -> list[Path]:
    return [page for page in PAGES if blocks(page, *languages)]


def runnable_pages() -> Iterator[object]:
    """Yield one test case per page that has commands or programs."""
    for page in pages_with("sh", "console", "python"):
        marks = [pytest.mark.extended] if page.name in EXTENDED_PAGES else []
        yield pytest.param(page, id=page.name, marks=marks)


def yaml_blocks() -> Iterator[object]:
    """Yield one test case per YAML block. Conditions files need classes, so unit tests cover them."""
    for page in PAGES:
        for number, (_, text) in enumerate(blocks(page, "yaml")):
            if page.name not in ("conditions.md", "health.md"):
                yield pytest.param(text, id=f"{page.name}-{number}")


@pytest.fixture
def directory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="cv") as name, following(Path(name)):
        yield Path(name)


def test_blocks_are_in_languages_that_are_executed() -> None:
    known = {"sh", "console", "python", "text", "yaml", "toml"}
    for page in PAGES:
        if not page.match("python*.md"):  # These are generated, and their blocks are signatures.
            assert {match[1] for match in BLOCK.finditer(page.read_text())} <= known, page


def test_no_example_ignores_a_failure() -> None:
    assert not [page.name for page in PAGES for _, text in blocks(page, "sh") if re.search(r"\|\| *(true|:)", text)]


def test_source_paths_exist() -> None:
    pattern = r"`((?:apps|bench|bus|cli|components|config|controllers|examples|plugins|tests)/[\w./-]*)`"
    paths = {
        (page.name, path) for page in {*PAGES, *ROOT.glob("*.md")} for path in re.findall(pattern, page.read_text())
    }
    assert paths
    assert not sorted((page, path) for page, path in paths if not (ROOT / path).exists())


@pytest.mark.parametrize("text", list(yaml_blocks()))
def test_yaml_block_is_valid(text: str, directory: Path) -> None:
    path = directory / "block.yaml"
    path.write_text(text)
    if steps := yaml.safe_load(text).get("steps"):
        assert len(load_scenario(path).steps) == len(steps)
    elif "classes" in yaml.safe_load(text):
        assert not [finding.render() for finding in read_description(path)[1]]
    else:
        (directory / "spool.yaml").touch()  # referred to by controllers.md
        assert not [finding.render() for finding in check_node(path, options_of=known_options(PluginManager()))]


def test_packaging_block_matches_the_example_package() -> None:
    [(_, text)] = [block for page in PAGES for block in blocks(page, "toml")]
    documented = tomllib.loads(text)
    real = tomllib.loads((ROOT / "examples" / "controller-loadavg" / "pyproject.toml").read_text())
    assert documented["project"]["entry-points"] == real["project"]["entry-points"]
    assert documented["tool"]["setuptools"]["package-data"] == real["tool"]["setuptools"]["package-data"]


@pytest.mark.cluster
@pytest.mark.parametrize("page", list(runnable_pages()))
def test_commands_and_programs_run(page: Path, directory: Path) -> None:
    run_page(page.name, page.read_text(), directory)


@pytest.mark.parametrize(
    ("page", "passes"),
    [
        ("```console\n$ echo n1   up 12 ms\nn1 up 3.5 ms\n$ true\n```", True),
        ("```console\n$ echo n1 up\nn2 up\n```", False),
        ("```console\n$ echo one; echo two\none\n```", False),
        ("```console\n$ echo one; echo two words\n...\ntwo ...\n```", True),
        ("```console\n$ echo unexpected\n```", False),
        ("```console\n$ false\n```", False),
        ("<!-- exit 1 -->\n```console\n$ false\n```", True),
        ("<!-- exit 1 -->\n```console\n$ true\n```", False),
        ("<!-- retry -->\n```console\n$ printf x >> count; cat count\nxx\n```", True),
        ("```python\nprint('one')\n```\n\n```text\none\n```", True),
        ("```python\nprint('one')\n```\n\n```text\ntwo\n```", False),
        ("<!-- sh (exit 3) || test $? = 3 -->", True),
        ("<!-- sh (exit 2) || test $? = 3 -->", False),
        ("<!-- sh\ntrue || test $? = 3\n-->", False),
    ],
)
def test_a_page_passes_only_with_the_results_that_it_shows(page: str, passes: bool, directory: Path) -> None:
    script = "\n".join([*build_script(page, directory), "true"])
    assert (subprocess.run(["bash", "-ec", script], cwd=directory, check=False).returncode == 0) == passes


@pytest.mark.parametrize(
    ("page", "passes"),
    [
        ("```console\n$ echo new wording\nold wording\n```", True),
        ("```console\n$ echo same; false\nsame\n```", False),
        ("<!-- exit 3 -->\n```console\n$ (exit 2)\n```", False),
        ("<!-- retry -->\n```console\n$ printf x >> count; cat count\nxx\n```\n<!-- sh grep xx count -->", True),
        ("```python\nraise SystemExit(1)\n```", False),
    ],
)
def test_without_its_output_a_page_still_needs_its_exit_codes(page: str, passes: bool, directory: Path) -> None:
    script = "\n".join([*build_script(page, directory, compare_output=False), "true"])
    assert (subprocess.run(["bash", "-ec", script], cwd=directory, check=False).returncode == 0) == passes


def test_the_generated_references_are_current() -> None:
    script = "import user_reference as r; print(*(p.name for p, text in r.committed_pages() if p.read_text() != text))"
    outdated = subprocess.check_output([sys.executable, "-c", script], cwd=ROOT / "docs/site", text=True)
    assert not outdated.strip(), "run `make reference`"


def test_the_python_reference_has_one_entry_for_each_public_name() -> None:
    text = "".join(page.read_text() for page in ROOT.glob("docs/reference/python*.md"))
    entries = re.findall(r"^## covey\.(\S+)$", text, re.MULTILINE)
    names = [name for name in covey.__all__ if not hasattr(covey.errors, name)]
    assert sorted(entries) == sorted([*names, *(f"testing.{name}" for name in covey.testing.__all__)])


def test_a_public_name_from_an_unlisted_module_stops_the_python_reference() -> None:
    script = "import readers as r; r.group_by_reader(r.public_names() | {'New': 'components.client.new'})"
    result = subprocess.run(
        [sys.executable, "-c", script], cwd=ROOT / "docs/site", capture_output=True, text=True, check=False
    )
    assert "must list components.client.new, which defines covey.New" in result.stderr


@pytest.mark.parametrize(("language", "name"), [("python", "inbox.py"), ("yaml", "inbox.yaml")])
def test_the_readme_shows_what_plugin_new_generates(language: str, name: str, tmp_path: Path) -> None:
    text = plan(tmp_path, "inbox", "Inbox").files[tmp_path / "covey-inbox/src/covey_inbox" / name]
    assert (language, text) in blocks(ROOT / "README.md", language)


def test_the_controller_of_the_demo_passes_plugin_check_without_a_warning() -> None:
    assert not [finding.render() for finding in check_package(ROOT / "examples/demo/covey-spool")]


def test_each_mechanism_of_the_origin_has_a_command_a_source_directory_and_a_test() -> None:
    """`test_pages_name_commands_that_exist` compares the commands with the real ones."""
    lines = (ROOT / "docs/internals/origin.md").read_text().splitlines()
    _, *rows = [line for line in lines if line.startswith("| ")]
    assert rows
    for row in rows:
        command, source, test = re.findall(r"\| `([^`]+)`", row)
        assert command.startswith("covey ")
        assert (ROOT / source).is_dir()
        assert "def test_" in (ROOT / test).read_text()
