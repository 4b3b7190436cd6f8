"""Each file in `bad/` produces exactly the findings marked in it, at the marked positions.

A marker is a comment below the faulty line. It has a caret under the column, the code, and text that the finding must
contain. For columns 1 and 2, where no caret fits, the marker starts with `#1` or `#2`.
"""

import os
import re
from pathlib import Path

import pytest
from covey import errors
from covey.config.loading.finding_codes import FINDINGS
from covey.config.loading.findings import Finding, render_findings
from covey.config.loading.fixes import apply_fixes
from covey.config.loading.loader import apply_safe_fixes
from covey.config.node import check_node, load_node

BAD_FILES = sorted((Path(__file__).parent / "bad").glob("*.yaml"))
CONTROLLERS = {"host", "filesystem", "adapter", "exec"}
SOURCES = {"machine-id", "dmi", "generated", "file", "command", "value"}
_MARK = re.compile(r"#(?: *\^|([12])) ([a-z]+\.[a-z_]+) ?(.*)")


def expected_findings(path: Path) -> list[tuple[int, int, str, str]]:
    marks, marked_line = [], 0
    for number, line in enumerate(path.read_text().splitlines(), 1):
        mark = _MARK.fullmatch(line)
        if mark:
            column = int(mark[1]) if mark[1] else line.index("^") + 1
            marks.append((marked_line, column, mark[2], mark[3]))
        else:
            marked_line = number
    return sorted(marks)


def check(path: Path) -> list[Finding]:
    return check_node(path, controllers=CONTROLLERS, identity_sources=SOURCES, env={})


def test_every_bad_file_has_markers() -> None:
    assert len(BAD_FILES) >= 60
    assert all(expected_findings(path) for path in BAD_FILES)


@pytest.mark.parametrize("path", BAD_FILES, ids=lambda path: path.stem)
def test_findings_match_the_markers(path: Path) -> None:
    findings = check(path)
    marks = expected_findings(path)
    assert [(finding.line, finding.column, finding.code) for finding in findings] == [mark[:3] for mark in marks], (
        render_findings(findings)
    )
    for finding, (*_, text) in zip(findings, marks, strict=True):
        assert text in f"{finding.message}\n{finding.hint}"


@pytest.mark.parametrize("path", BAD_FILES, ids=lambda path: path.stem)
def test_findings_avoid_python_terms(path: Path) -> None:
    for finding in check(path):
        assert finding.code in FINDINGS or finding.code in errors.by_code
        text = f"{finding.message} {finding.hint}"
        for python_term in (
            "str",
            "int",
            "bool",
            "float",
            "dict",
            "NoneType",
            "tuple",
            "Input should",
            "pydantic",
            "None",
        ):
            assert not re.search(rf"\b{python_term}\b", text), text
        assert finding.source == path.read_text().splitlines()[finding.line - 1]
        assert 1 <= finding.column <= len(finding.source) + 1


@pytest.mark.parametrize("path", BAD_FILES, ids=lambda path: path.stem)
def test_load_raises_the_findings_of_check(path: Path) -> None:
    with pytest.raises(errors.InvalidFile) as caught:
        load_node(path, controllers=CONTROLLERS, identity_sources=SOURCES, env={})
    assert caught.value.details["findings"] == [finding.as_dict() for finding in check(path)]
    assert str(path) in caught.value.message


def findings_after_fixes(path: Path, text: str) -> str:
    """Apply all proposed fixes and return the remaining findings. Repeat, since a syntax error hides later ones."""
    for _ in range(10):
        copy = path.with_name(f"{path.stem}.try.yaml")
        copy.write_bytes(text.encode())
        try:
            findings = check(copy)
        finally:
            copy.unlink()
        fixes = [finding.fix for finding in findings if finding.fix]
        if not fixes:
            return "\n".join(f"{finding.code}: {finding.message}" for finding in findings)
        text, _ = apply_fixes(text, fixes)
    return "the fixes do not converge"


def test_proposed_fixes_repair_most_files(tmp_path: Path) -> None:
    (tmp_path / "n1.key").touch(0o600)
    remaining = {path.name: findings_after_fixes(tmp_path / path.name, path.read_text()) for path in BAD_FILES}
    remaining = {name: findings for name, findings in remaining.items() if findings}
    assert len(remaining) <= 0.1 * len(BAD_FILES), "\n".join(
        f"{name}: {findings}" for name, findings in remaining.items()
    )


def test_most_findings_have_a_hint() -> None:
    findings = [finding for path in BAD_FILES for finding in check(path)]
    assert sum(bool(finding.hint) for finding in findings) / len(findings) >= 0.9


def test_five_different_mistakes_are_five_findings() -> None:
    findings = check(Path(__file__).parent / "bad" / "five_mistakes.yaml")
    assert len(findings) == 5
    assert len({finding.code for finding in findings}) == 5


def test_every_explained_code_is_in_use() -> None:
    import covey.config

    directory = Path(covey.config.__file__).parent
    text = "".join(path.read_text() for path in sorted(directory.rglob("*.py")) if path.name != "finding_codes.py")
    for code, explanation in FINDINGS.items():
        if code.startswith("config."):
            assert f'"{code.partition(".")[2]}"' in text, code
        assert explanation.endswith(".")


def test_safe_fixes_preserve_the_rest_of_the_file(tmp_path: Path) -> None:
    path = tmp_path / "n1.yaml"
    path.write_bytes(
        b"\xef\xbb\xbf# mine\r\nnode:\r\n  nmae: n1   # the first\r\n  adapters: 127.1.0.1/16\r\n  port: 0\r\n"
        b"security: {mode: open}\r\n"
    )
    path.chmod(0o640)
    applied = apply_safe_fixes(lambda: check(path))
    assert [str(fix) for _, fix in applied] == ["nmae → name", "127.1.0.1/16 → [127.1.0.1/16]"]
    assert path.read_bytes() == (
        b"\xef\xbb\xbf# mine\r\nnode:\r\n  name: n1   # the first\r\n  adapters: [127.1.0.1/16]\r\n  port: 0\r\n"
        b"security: {mode: open}\r\n"
    )
    assert path.stat().st_mode & 0o777 == 0o640 and list(tmp_path.iterdir()) == [path]
    assert [finding.code for finding in check(path)] == ["config.out_of_range"], "the intended port cannot be guessed"


def test_fixes_that_would_collide_are_not_applied(tmp_path: Path) -> None:
    """Two keys with the same correction are not fixed, because one of them must have meant something else."""
    path = tmp_path / "n1.yaml"
    text = (
        "node: {name: n1, adapters: [127.1.0.1/16]}\nsecurity: {mode: open}\n"
        "controllers:\n  filesystem:\n    pol: 30s   # one\n    pool: 30s  # two\n"
    )
    path.write_text(text)
    assert apply_safe_fixes(lambda: check(path)) == [] and path.read_text() == text
    path.write_text(text.replace("pool", "poll").replace("    pol:", "    poll:"))
    assert apply_safe_fixes(lambda: check(path)) == [], "only the author can choose between duplicate keys"


def test_fixed_file_keeps_its_owner(tmp_path: Path) -> None:
    path = tmp_path / "n1.yaml"
    path.write_text("node: {nmae: n1, adapters: [127.1.0.1/16]}\nsecurity: {mode: open}\n")
    try:
        os.chown(path, 65534, 65534)
    except PermissionError:
        pytest.skip("needs to be root")
    assert len(apply_safe_fixes(lambda: check(path))) == 1
    assert (path.stat().st_uid, path.stat().st_gid) == (65534, 65534)
