"""Any input yields settings or findings, never an exception. Importing the package stays cheap."""

import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import pytest
from covey import errors
from covey.config.loading.finding_codes import FINDINGS
from covey.config.loading.findings import Finding, render_findings
from covey.config.loading.loader import read_bytes
from covey.config.node import NodeConfig, cross_field_problems
from hypothesis import given, settings
from hypothesis import strategies as st

pytestmark = pytest.mark.slow

SAMPLE = (Path(__file__).parent / "bad" / "everything_at_once.yaml").read_bytes()
YAML = st.text(alphabet="ab01 \n\t:-?[]{},'\"|>&*!%#@`~<=.$\\/${env:A}é節\x85\u2028\ufeff\r", max_size=120)
TOKENS = st.lists(
    st.sampled_from(
        [
            "node",
            "name",
            "security",
            "mode",
            "open",
            "controllers",
            "adapters",
            "127.0.0.1/8",
            "identity",
            "file",
            "port",
            "1",
            "1.5",
            "~",
            "5s",
            ": ",
            ":",
            "\n",
            "\n  ",
            "\n    ",
            "- ",
            "[",
            "]",
            "{",
            "}",
            ", ",
            "&a ",
            "*a",
            "<<",
            "!!int ",
            "'",
            '"',
            "|\n",
            "${env:A}",
            "${env:B}",
            "---\n",
            "...\n",
            "? ",
            "#",
            '"\\ud800"',
            ".inf",
            ".nan",
        ]
    ),
    max_size=40,
).map("".join)


def check_input(data: bytes) -> None:
    context = {"controllers": {"host"}, "identity_sources": {"file"}, "folder": Path("/f")}
    with patch("covey.config.loading.findings.MAX_QUOTED_LINE_LENGTH", len(data)):  # Each column is then checked.
        config, findings = read_bytes(
            data, NodeConfig, file="f.yaml", env={"A": "1"}, context=context, check=cross_field_problems
        )
    assert (config is None) == any(finding.severity == "error" for finding in findings)
    assert isinstance(render_findings(findings), str)
    for finding in findings:
        assert isinstance(finding, Finding)
        assert finding.code in FINDINGS or finding.code in errors.by_code
        assert finding.line >= 1
        assert 1 <= finding.column <= len(finding.source) + 1
        assert finding.message


THOROUGH = settings(max_examples=400)


@THOROUGH
@given(st.binary(max_size=200))
def test_arbitrary_bytes_do_not_raise(data: bytes) -> None:
    check_input(data)


@THOROUGH
@given(YAML)
def test_yaml_like_text_does_not_raise(text: str) -> None:
    check_input(text.encode())


@THOROUGH
@given(TOKENS)
def test_node_like_text_does_not_raise(text: str) -> None:
    check_input(text.encode())


@THOROUGH
@given(st.integers(0, len(SAMPLE) - 1), st.integers(0, 30), st.binary(max_size=4))
def test_mutated_file_does_not_raise(start: int, length: int, patch: bytes) -> None:
    check_input(SAMPLE[:start] + patch + SAMPLE[start + length :])


@pytest.mark.parametrize("size", [0, 1, 100, 5000])
def test_long_repetitions_do_not_raise(size: int) -> None:
    for piece in ("a", "[", "{", "- ", "a: ", "'", "\n", "&a ", "*a ", "!", "? ", "9", "0x", "${env:", "\U0001f600"):
        check_input((piece * size).encode())


def test_importing_the_package_loads_neither_pydantic_nor_yaml() -> None:
    code = (
        "import sys, covey.config\n"
        "heavy = {'pydantic', 'yaml', 'pydantic_core'} & set(sys.modules)\n"
        "assert not heavy, heavy\n"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
