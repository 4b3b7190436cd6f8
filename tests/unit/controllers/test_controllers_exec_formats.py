"""The `exec` controller's placeholders, output formats and type conversions."""

import math
from datetime import UTC, datetime
from typing import Any

import pytest
from covey.controllers.builtin.exec import formats, nagios, openmetrics
from covey.controllers.builtin.exec.conversion import convert_value
from covey.controllers.builtin.exec.placeholders import substitute
from covey.controllers.schema.classes import Field


@pytest.mark.parametrize(
    "argument",
    [
        '{"a":{"n":1}}',
        '{"a":{"b":[{"c":{}}]}}',
        "{if ($1) {print $1}}",
        "${A:-${B:-x}}",
        "{}",
        "{",
        "}",
        "{{.State.Status}}",
        "{{json .}}",
        "{{range .Mounts}}{{ .Source }}\n{{end}}",
    ],
)
def test_literal_braces_are_unchanged(argument: str) -> None:
    assert substitute(argument, {}) == argument


@pytest.mark.parametrize(
    ("argument", "result"),
    [
        ("{key.Name}={Hard},{L}", "a b; {Hard}=true,x,1"),
        ("{{key.Name}} ${{HOME}}", "{key.Name} ${HOME}"),
        ("{{{Hard}}}", "{true}"),
        ('{"a":{"b":{Hard}}}', '{"a":{"b":true}}'),
        ('{"a":{{Hard}}}', '{"a":{Hard}}'),
        ("{{.State}} {Hard} ${{HOME}}", "{{.State}} true ${HOME}"),
        ("{Record}", '{"a": 1}'),
        # Files written when every doubled brace was halved:
        ('{{"a":{{"n":{Hard}}}}}', '{"a":{"n":true}}'),
        ('{"a":{"n":1}}}}', '{"a":{"n":1}}'),
        ('{"a":{"n":1}}}', '{"a":{"n":1}}'),
        ("{{print $1}}", "{print $1}"),
        ("{{{{.State}}}}", "{{.State}}"),
        ("-o=jsonpath={{.status.phase}}", "-o=jsonpath={.status.phase}"),
    ],
)
def test_placeholders_are_substituted_and_doubled_braces_halved(argument: str, result: str) -> None:
    assert substitute(argument, {"Name": "a b; {Hard}"}, {"Hard": True, "L": ["x", 1], "Record": {"a": 1}}) == result


def test_name_value_pairs_are_parsed() -> None:
    parsed = formats.parse_pairs('Int32=10 String="two words" Empty= flag')
    assert parsed == {"Int32": "10", "String": "two words", "Empty": "", "flag": None}
    with pytest.raises(ValueError, match="quotation"):
        formats.parse_pairs('A="x')


def test_discovery_output_is_parsed() -> None:
    assert list(formats.parse_resources('A=1 B="x y"\n\nA=2\n')) == [{"A": "1", "B": "x y"}, {"A": "2"}]
    assert list(formats.parse_resources(' [{"A": 1}]')) == [{"A": 1}]
    for invalid in ("[1]", "[", "[" * 100_000):
        with pytest.raises(ValueError):
            list(formats.parse_resources(invalid))


def test_nagios_output_is_parsed() -> None:
    output = (
        "DISK OK - free: / 3326 MB (56%) | /=2643MB;5948;5958;0;5968 'two words'=1,5c;;; \n"
        "/ 15272 MB (77%)\nmore | '/it''s'=30%;;;0;100\nrta=0.5ms, nope=U;1;2 t=2500ns 'a=b|c'=-.5;@1:2;~:3;-9;9"
    )
    text, parsed = nagios.parse(output)
    assert text == "DISK OK - free: / 3326 MB (56%)\n/ 15272 MB (77%)\nmore"
    assert parsed == {
        "/": "2643MiB",
        "two words": "1.5",
        "/it's": "30%",
        "rta": "0.5ms",
        "nope": None,
        "t": "2.5us",
        "a=b|c": "-.5",
    }
    assert nagios.parse("") == ("", {})
    long = "1" * 1_000_000
    assert nagios.parse(f"{long}|{long} a={long}! '{long}") == (long[: nagios.MAX_TEXT_LENGTH], {"a": f"{long}!"})


@pytest.mark.parametrize(
    ("text", "kind", "unit", "value"),
    [
        ("2643MiB", "uint64", "By", 2643 * 2**20),
        ("1.3MiB", "uint64", "By", 1363149),
        ("1.1MB", "uint64", "By", 1_100_000),
        ("18446744073709551615B", "uint64", "By", 2**64 - 1),
        ("0.5ms", "float64", "s", 0.0005),
        ("0.5ms", "duration", "", 0.0005),
        ("5", "duration", "", 5.0),
        ("30%", "uint32", "%", 30),
        ("30.7%", "uint32", "", 31),
        ("12B", "uint32", "", 12),
        ("1.3MiB", "uint32", "", "1.3MiB"),
        ("1.3G", "float64", "", "1.3G"),
        ("250ms", "float64", "", "250ms"),
        ("12.0", "int32", "", 12),
        (12.0, "int32", "", 12),
        ("12.5", "int32", "", 12.5),
        ("1e3", "float64", "", 1000.0),
        ("-.5", "float64", "", -0.5),
        ("5.", "float64", "", 5.0),
        ("12MiB", "float64", "s", "12MiB"),
        ("true", "bool", "", True),
        ("1", "bool", "", True),
        (0.0, "bool", "", False),
        (2, "bool", "", 2),
        ("maybe", "bool", "", "maybe"),
        (1.7e9, "timestamp", "", datetime(2023, 11, 14, 22, 13, 20, tzinfo=UTC)),
        ("NaN", "float64", "", None),
        ("-nan", "float64", "", None),
        (math.nan, "bool", "", None),
        (math.inf, "uint64", "", None),
        ("U", "uint32", "", None),
        ("", "uint32", "", None),
        ("12", "string", "", "12"),
        (12, "string", "", 12),
    ],
)
def test_output_is_converted_to_the_attribute_type(text: Any, kind: Any, unit: str, value: Any) -> None:
    converted = convert_value(text, Field(name="x", type=kind, unit=unit))
    assert converted == value and type(converted) is type(value)


METRICS = r"""# HELP temp Temperature.
# TYPE temp gauge
temp{chip="cpu",where="a\"b\\c\nd} 1"} 41.5
temp{chip="gpu",} 60 1395066363000
# TYPE jobs counter
jobs 18446744073709551615
# TYPE seen counter
seen_total{a="b"} 3 # {trace="x"} 0.5
up 1 # {trace="x"} 0.5

  spaced {x = "1"}	2
lower nan
point 1 100.5
point 2 101.5
{"dotted.name",a="b"} 7
# EOF
"""


def select_metric(text: str, output: str = METRICS) -> float | None:
    return openmetrics.select_values(output, {"it": openmetrics.parse_selector(text, {"Where": 'a"b\\c\nd} 1'})})["it"]


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ('temp{chip="gpu"}', 60),
        ('temp{where="{key.Where}"}', 41.5),
        ('temp{where=""}', 60),
        ("jobs", 2**64 - 1),
        ("seen_total", 3),
        ("up", 1),
        ('spaced{x="1"}', 2),
        ("lower", pytest.approx(math.nan, nan_ok=True)),
        ("point", 2),
        ('{"dotted.name"}', 7),
        ("down", None),
    ],
)
def test_metrics_are_selected_by_name_and_labels(text: str, value: Any) -> None:
    assert select_metric(text) == value


def test_invalid_metrics_and_selectors_are_rejected() -> None:
    with pytest.raises(ValueError, match="2 samples of temp match"):
        select_metric("temp")
    for invalid in ("temp{chip=cpu} 1", "what is this", "<html>", "temp", 'temp{chip="cp', "temp{,="):
        with pytest.raises(ValueError, match="line 2 is not"):
            select_metric("temp", f"up 1\n{invalid}")
    for invalid in ("", "a b", "a 1", "# a", 'a{b!="c"}', 'a{b=~"c"}'):
        with pytest.raises(ValueError, match="is not a valid metric"):
            openmetrics.parse_selector(invalid, {})
