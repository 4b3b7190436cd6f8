"""The rendering of findings."""

from covey.config.loading.findings import Finding, Position, Source, quoted, render_findings, sort_findings


def finding(line: int = 4, column: int = 3, **overrides: object) -> Finding:
    fields: dict[str, object] = {"message": "unknown key 'brokr' in 'node'", "source": "  brokr: tcp://0.0.0.0:9000"}
    return Finding("config.unknown_key", "error", "node.yaml", line, column, **{**fields, "width": 5, **overrides})  # type: ignore[arg-type]


def test_finding_shows_position_source_and_hint() -> None:
    assert finding(hint="did you mean 'broker'?\nallowed: broker, name").render() == (
        "node.yaml:4:3: error[config.unknown_key]: unknown key 'brokr' in 'node'\n"
        "    4 |   brokr: tcp://0.0.0.0:9000\n"
        "      |   ^^^^^ did you mean 'broker'?\n"
        "      = allowed: broker, name"
    )


def test_allowed_values_go_below_the_carets() -> None:
    assert finding(hint="allowed: broker, name").render().splitlines()[2:] == [
        "      |   ^^^^^",
        "      = allowed: broker, name",
    ]


def test_without_a_source_line_the_hint_follows_the_head() -> None:
    assert finding(source="", message="there is no such file", hint="check the path").render() == (
        "node.yaml:4:3: error[config.unknown_key]: there is no such file\n      = check the path"
    )


def test_as_dict_has_the_fields_of_config_check() -> None:
    names = ["code", "severity", "file", "line", "column", "message", "hint", "fix"]
    assert list(finding(hint="h").as_dict()) == names


def test_carets_align_with_wide_characters_and_tabs() -> None:
    lines = finding(1, 8, source='a\t"節点" x: 1', width=1, hint="").render().splitlines()
    assert lines[1] == '    1 | a\t"節点" x: 1'
    assert lines[2] == "      |  \t       ^"


def test_long_line_is_truncated_around_the_column() -> None:
    source = "a" * 300 + "WRONG" + "b" * 300
    _, source_line, carets = finding(1, 301, source=source, width=5).render().splitlines()
    assert len(source_line) < 120
    assert source_line[carets.index("^") : carets.rindex("^") + 1] == "WRONG"


def test_control_characters_are_escaped() -> None:
    text = finding(source="\x1b[31mred", message="bad '\x9b'", hint="not \x07").render()
    assert all(char.isprintable() or char == "\n" for char in text)


def test_findings_are_sorted_and_deduplicated() -> None:
    late, early = finding(9, 1), finding(2, 7)
    assert sort_findings([late, early, finding(2, 3), late]) == [finding(2, 3), early, late]


def test_many_findings_are_counted_not_shown() -> None:
    text = render_findings([finding(line) for line in range(1, 31)])
    assert text.count("error[") == 20
    assert text.splitlines()[-2:] == ["… and 10 more", "30 errors in node.yaml"]


def test_the_last_line_counts_errors_and_warnings() -> None:
    warning = Finding("config.unknown_controller", "warning", "node.yaml", 1, 1, "m")
    assert render_findings([finding(), warning]).endswith("\n1 error and 1 warning in node.yaml")
    assert render_findings([]) == ""


def test_errors_are_rendered_before_warnings() -> None:
    warning = Finding("config.unknown_controller", "warning", "node.yaml", 1, 1, "m")
    assert render_findings([warning, finding(9)]).startswith("node.yaml:9:")


def test_a_generic_code_gets_the_prefix_of_its_file() -> None:
    source = Source("gpu.yaml", "a\r\nb\rc\n", prefix="description.")
    result = source.finding("missing", Position(3, 1), "m")
    assert (result.code, result.source) == ("description.missing", "c")
    assert source.finding("core.not_implemented", Position(9, 1), "m").code == "core.not_implemented"


def test_long_values_are_cut_in_messages() -> None:
    assert len(quoted("x" * 1000)) < 70
    assert quoted("a\n  b") == "'a b'"


def test_a_finding_in_a_generated_file_of_one_line_has_its_position_but_not_the_line() -> None:
    finding = Source("one.json", "x" * 70_000).finding("bad", Position(1, 60_000), "wrong")
    assert (finding.source, finding.render()) == ("", "one.json:1:60000: error[config.bad]: wrong")
