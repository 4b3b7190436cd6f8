"""Every wrong file of `bad/` has exactly the findings that stand in it, each at its place.

Below a line with a mistake stands a comment with a caret under the place, the code, and words that must be in the
finding (`#1` instead of a caret: column 1, where the `#` itself stands).
"""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest
from covey import errors
from covey.config import Finding, check_node, load_node, render_findings
from covey.config.loading.finding_codes import FINDINGS
from covey.config.loading.fixes import apply_fixes
from covey.config.loading.loader import apply_safe_fixes

BAD = sorted((Path(__file__).parent / "bad").glob("*.yaml"))
CONTROLLERS = {"host", "filesystem", "adapter", "exec"}
SOURCES = {"machine-id", "dmi", "generated", "file", "command", "value"}
_MARK = re.compile(r"#(?: *\^|([12])) ([a-z]+\.[a-z_]+) ?(.*)")


def expected(path: Path) -> list[tuple[int, int, str, str]]:
    found, above = [], 0
    for number, line in enumerate(path.read_text().splitlines(), 1):
        mark = _MARK.fullmatch(line)
        if mark:
            column = int(mark[1]) if mark[1] else line.index("^") + 1
            found.append((above, column, mark[2], mark[3]))
        else:
            above = number
    return sorted(found)


def check(path: Path) -> list[Finding]:
    return check_node(path, controllers=CONTROLLERS, identity_sources=SOURCES, env={})


def test_the_corpus_is_there() -> None:
    assert len(BAD) >= 60
    assert all(expected(path) for path in BAD)


@pytest.mark.parametrize("path", BAD, ids=lambda path: path.stem)
def test_findings_stand_at_their_places(path: Path) -> None:
    findings = check(path)
    wanted = expected(path)
    assert [(found.line, found.column, found.code) for found in findings] == [mark[:3] for mark in wanted], (
        render_findings(findings)
    )
    for found, (*_, words) in zip(findings, wanted, strict=True):
        assert words in f"{found.message}\n{found.hint}"


@pytest.mark.parametrize("path", BAD, ids=lambda path: path.stem)
def test_findings_are_said_in_words_of_the_file(path: Path) -> None:
    for found in check(path):
        assert found.code in FINDINGS or found.code in errors.by_code
        said = f"{found.message} {found.hint}"
        for alien in ("str", "int", "bool", "float", "dict", "NoneType", "tuple", "Input should", "pydantic", "None"):
            assert not re.search(rf"\b{alien}\b", said), said
        assert found.source == path.read_text().splitlines()[found.line - 1]
        assert 1 <= found.column <= len(found.source) + 1


@pytest.mark.parametrize("path", BAD, ids=lambda path: path.stem)
def test_what_the_check_refuses_does_not_load(path: Path) -> None:
    with pytest.raises(errors.InvalidFile) as caught:
        load_node(path, controllers=CONTROLLERS, identity_sources=SOURCES, env={})
    assert caught.value.details["findings"] == [found.as_dict() for found in check(path)]
    assert str(path) in caught.value.message


def mended(path: Path, text: str) -> str:
    """Return the text after all that is proposed was done, again and again: a syntax error hides what stands below."""
    for _ in range(10):
        copy = path.with_name(f"{path.stem}.try.yaml")
        copy.write_bytes(text.encode())
        try:
            findings = check(copy)
        finally:
            copy.unlink()
        fixes = [found.fix for found in findings if found.fix]
        if not fixes:
            return "\n".join(f"{found.code}: {found.message}" for found in findings)
        text, _ = apply_fixes(text, fixes)
    return "it never ends"


def test_what_a_finding_proposes_makes_the_file_pass(tmp_path: Path) -> None:
    (tmp_path / "n1.key").touch(0o600)
    left = {path.name: mended(tmp_path / path.name, path.read_text()) for path in BAD}
    left = {name: findings for name, findings in left.items() if findings}
    assert len(left) <= 0.1 * len(BAD), "\n".join(f"{name}: {findings}" for name, findings in left.items())


def test_most_findings_say_what_to_write() -> None:
    findings = [found for path in BAD for found in check(path)]
    assert sum(bool(found.hint) for found in findings) / len(findings) >= 0.9


def test_five_different_mistakes_are_five_findings() -> None:
    findings = check(Path(__file__).parent / "bad" / "five_mistakes.yaml")
    assert len(findings) == 5
    assert len({found.code for found in findings}) == 5


def test_every_explained_code_is_in_use() -> None:
    import covey.config

    folder = Path(covey.config.__file__).parent
    text = "".join(path.read_text() for path in sorted(folder.rglob("*.py")) if path.name != "finding_codes.py")
    for code, explanation in FINDINGS.items():
        if code.startswith("config."):
            assert f'"{code.partition(".")[2]}"' in text, code
        assert explanation.endswith(".")


def test_sure_fixes_are_made_in_the_file_and_the_rest_of_it_stays(tmp_path: Path) -> None:
    path = tmp_path / "n1.yaml"
    path.write_bytes(
        b"\xef\xbb\xbf# mine\r\nnode:\r\n  nmae: n1   # the first\r\n  adapters: 127.1.0.1/16\r\n  port: 0\r\n"
        b"security: {mode: open}\r\n"
    )
    path.chmod(0o640)
    done = apply_safe_fixes(lambda: check(path))
    assert [str(fix) for _, fix in done] == ["nmae → name", "127.1.0.1/16 → [127.1.0.1/16]"]
    assert path.read_bytes() == (
        b"\xef\xbb\xbf# mine\r\nnode:\r\n  name: n1   # the first\r\n  adapters: [127.1.0.1/16]\r\n  port: 0\r\n"
        b"security: {mode: open}\r\n"
    )
    assert path.stat().st_mode & 0o777 == 0o640 and list(tmp_path.iterdir()) == [path]
    assert [found.code for found in check(path)] == ["config.out_of_range"], "what was meant there only a person knows"


def test_two_that_would_become_the_same_are_left_alone(tmp_path: Path) -> None:
    """One of them was meant otherwise; to leave out the second lost a line and its comment."""
    path = tmp_path / "n1.yaml"
    text = (
        "node: {name: n1, adapters: [127.1.0.1/16]}\nsecurity: {mode: open}\n"
        "controllers:\n  filesystem:\n    pol: 30s   # one\n    pool: 30s  # two\n"
    )
    path.write_text(text)
    assert apply_safe_fixes(lambda: check(path)) == [] and path.read_text() == text
    path.write_text(text.replace("pool", "poll").replace("    pol:", "    poll:"))
    assert apply_safe_fixes(lambda: check(path)) == [], "the same twice: whoever wrote it says which one goes"


def test_a_mended_file_is_still_its_owners(tmp_path: Path) -> None:
    path = tmp_path / "n1.yaml"
    path.write_text("node: {nmae: n1, adapters: [127.1.0.1/16]}\nsecurity: {mode: open}\n")
    try:
        os.chown(path, 65534, 65534)
    except PermissionError:
        pytest.skip("needs to be root")
    assert len(apply_safe_fixes(lambda: check(path))) == 1
    assert (path.stat().st_uid, path.stat().st_gid) == (65534, 65534)
