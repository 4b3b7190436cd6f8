"""The semantics and error messages of the expression language."""

from datetime import UTC, datetime
from typing import Any

import pytest
from covey.config.expressions.expression import (
    COMPARISONS,
    MAX_DEPTH,
    MAX_LENGTH,
    MAX_TERMS,
    Binary,
    Items,
    Literal,
    Name,
    Node,
    Unary,
    format_expression,
    parse,
    quote,
)
from covey.config.expressions.predicate import FieldType, compile_predicate
from covey.errors import BadExpression
from hypothesis import given
from hypothesis import strategies as st

FIELDS = {
    "kind": FieldType("text", choices=("request", "event")),
    "topic": FieldType("text"),
    "size": FieldType("number", "By"),
    "id": FieldType("number"),
    "Latency": FieldType("number", "ms"),
    "Length": FieldType("number", "m"),
    "PercentUsed": FieldType("number", "%"),
    "ReadOnly": FieldType("truth"),
    "Since": FieldType("time"),
    "Names": FieldType("text", many=True),
    "Sizes": FieldType("number", "By", many=True),
    "Password": FieldType("text", hidden="it is sensitive"),
    "in": FieldType("number"),
    "Dates": FieldType("time", many=True),
    "Labels": FieldType("map", entries=FieldType("text"), former_names=("Tags",)),
    "Issuer": FieldType("record", members={"Until": FieldType("time"), "Pin": FieldType("text", hidden="secret")}),
    "Parts": FieldType("record", many=True, members={"Size": FieldType("number", "By")}),
}
VALUES: dict[str, Any] = {
    "kind": "request",
    "topic": "/var/log_1",
    "size": 20_000,
    "id": 5,
    "Latency": 2000,
    "Length": 5,
    "PercentUsed": 91,
    "ReadOnly": False,
    "Since": "2026-02-01T00:00:00.5Z",
    "Names": ["a", "b"],
    "Sizes": [1024],
    "in": None,
    "Dates": ["2026-02-01T00:00:00Z", "2999-01-01T00:00:00Z"],
    "Labels": {"env": "prod", "a-b": "c"},
    "Issuer": {"Until": "2026-03-01T00:00:00Z"},
    "Parts": [{"Size": 1024}, {"Size": 4096}],
}


@pytest.mark.parametrize(
    "text",
    [
        'kind == "request" && topic =~ "/var/*" && size > 1000',
        'kind != "event" && !ReadOnly || size < 0',
        '!(kind == "event") && !kind == "event"',
        'topic like "/v_r/%" && topic like "%log\\\\_1" && !topic like "%x%"',
        'topic =~ "*[0-9]" && !(topic =~ "/VAR*")',
        'kind in ["request", "event"] && id in (-1, 5)',
        '"a" in Names && !("c" in Names) && 1KiB in Sizes',
        "size >= 20kB && 19KiB < size && size - 1KiB > 18000",
        "Latency >= 2s && Latency < 1m && Latency == 2000 && Latency in [2s]",
        "Latency == 2sec && Latency < 1w && Latency == 1s1000ms && size == 20KB && Since + 2w == Since + 13d24h",
        "Length == 5m && PercentUsed > 90%",
        "size / 1kB == 20 && size / id == 4000 && id * 2 == 10 && -id == -5 && 2 * (id + 1) == 12",
        'Since > "2026-02-01T00:00:00Z" && Since < "2026-02-01T03:00:00+02:00"',
        "true && ReadOnly == false && !(in == 1 && false)",
        "size > 1 || in > 3",
        "1e3<size&&2.5E+1 < size",
        "in == null && null == in && id != null && Names != null && id / 0 == null && !(id == null)",
        'Since + 1d > "2026-02-02T00:00:00Z" && 90m + Since < "2026-02-01T01:31:00Z" && Since - Latency < Since',
        'Issuer.Until - Since > 27d && Issuer.Until - "2026-02-28T00:00:00Z" == 24h && Since + 2 * 7d > Since + 13d',
        'Names like "b%" && Names =~ "[a]" && !(Names like "c%") && all(Names) in ["a", "b"] && len(Names) == 2',
        'any(Dates) > now() + 14d && !(all(Dates) > Since) && "2026-02-01T01:00:00+01:00" in Dates',
        'Labels.env == "prod" && Labels["a-b"] == "c" && "env" in Labels && Labels.x == null && len(Labels) == 2',
        "4KiB in Parts.Size && all(Parts.Size) >= 1KiB && Parts[1].Size == 4096 && Parts[2].Size == null",
    ],
)
def test_true_expressions_evaluate_to_true(text: str) -> None:
    assert compile_predicate(text, FIELDS)(VALUES) is True
    assert parse(format_expression(parse(text))) == parse(text)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("in > 3", None),
        ("!(in > 3)", None),
        ("in > 3 && id == 4", False),
        ("in > 3 && id == 5", None),
        ("in > 3 || id == 4", None),
        ("in in [1] || in + 1 > 0 || -in > 0", None),
        ("id / 0 > 1", None),
        ('Labels.x == "a"', None),
        ("Since + 1e300d > Since", None),
        ("any(Sizes) > size / 0", None),
        ('Since > "2026-02-02T00:00:00Z"', False),
    ],
)
def test_unknown_values_follow_three_valued_logic(text: str, expected: bool | None) -> None:
    assert compile_predicate(text, FIELDS)(VALUES) is expected
    assert compile_predicate(text, FIELDS)({}) in (None, expected)


def test_now_is_read_at_each_evaluation() -> None:
    times = iter([datetime(2026, 1, 18, tzinfo=UTC), datetime(2026, 1, 19, tzinfo=UTC)])
    soon = compile_predicate("Since < now() + 14d", FIELDS, clock=lambda: next(times))
    assert [soon(VALUES), soon(VALUES)] == [False, True]
    assert soon(VALUES, now=datetime(2020, 1, 1, tzinfo=UTC)) is False


def test_unreadable_is_supplied_by_the_caller() -> None:
    broken = compile_predicate("unreadable()", FIELDS, "attribute")
    assert [broken(VALUES), broken(VALUES, unreadable=True), broken(VALUES, unreadable=None)] == [False, True, None]


@pytest.mark.parametrize("name", ["null", "now", "len", "any", "all", "unreadable"])
def test_a_field_named_like_a_keyword_keeps_its_meaning(name: str) -> None:
    predicate = compile_predicate(f"id == {name} && {name} in (5) && {name} > 4", {**FIELDS, name: FieldType("number")})
    assert predicate({"id": 5, name: 5}) is True
    assert predicate({}) is None and not predicate.features


def test_prev_applies_to_the_whole_attribute() -> None:
    assert parse("Labels.env@prev") == parse("Labels@prev.env")
    changed = compile_predicate("Labels.env != Labels.env@prev", FIELDS, previous=True)
    assert changed.names == {"Labels", "Labels@prev"}
    assert changed({**VALUES, "Labels@prev": {"env": "test"}}) is True


def test_value_of_the_wrong_type_is_unknown() -> None:
    mistyped = {"size": "x", "topic": 3, "Since": 5, "Names": None}
    for text in ("size > 3", "size + 1 > 3", 'topic =~ "*"', 'Since > "2026-02-01T00:00:00Z"', '"a" in Names'):
        assert compile_predicate(text, FIELDS)(mistyped) is None


@pytest.mark.parametrize(
    ("text", "column", "message"),
    [
        ("", 0, "found the end"),
        ('knid == "request"', 0, "did you mean kind?"),
        ('kind = "request"', 5, "write =="),
        ('kind == "requst"', 8, "did you mean request?"),
        ('kind in ["requst"]', 9, "did you mean request?"),
        ("topic == registry", 9, 'quote strings: "registry"'),
        ('topic == "registry', 9, "unterminated string"),
        ('topic < "a"', 6, "allowed: == != =~ like in"),
        ("size =~ 3", 5, "allowed: == != < <= > >= in"),
        ('size > "3"', 7, "size is a number, but this is a string"),
        ("topic == 3", 9, 'write topic == "3"'),
        ("size > 10 GiB", 10, "write 10GiB, without a space"),
        ('kind == "request" topic == "x"', 18, "join comparisons with &&"),
        ('kind == "request" and ReadOnly', 18, "write &&"),
        ('kind == "request" &&', 20, "found the end"),
        ("kind", 0, "not a boolean"),
        ("ReadOnly && id", 12, "id is not a boolean"),
        ("kind # 3", 5, "unexpected character"),
        ("1 < id < 5", 7, "a < b && b < c"),
        ("id == !ReadOnly", 6, "in parentheses"),
        ("(id == 1", 8, "unclosed"),
        ("id in [1", 8, "unclosed"),
        ("id in [kind]", 7, "a list item"),
        ("id in [-true]", 7, "expected a number"),
        ("id in 5", 6, "is not a list"),
        ("id == [5]", 6, "only after `in`"),
        ("5 in Names", 0, "an item of Names is a string"),
        ('Names == "a"', 0, '"x" in Names'),
        ("size > 5s", 7, "size is in By"),
        ("id > 5s", 5, "id has no unit"),
        ("PercentUsed > 5MB", 14, "is in %"),
        ("Length > 5s", 9, "is in m"),
        ("size + Latency > 3", 7, "Latency is in ms, size is in By"),
        ("topic + 1 > 3", 0, "topic is not a number"),
        ('Since > "yesterday"', 8, "is not a timestamp"),
        ("Since > 5", 8, "Since is a time"),
        ("ReadOnly > 1", 9, "allowed: == !="),
        ("topic =~ kind", 9, "a pattern must be a quoted string"),
        (f'topic =~ "{"x" * 257}"', 9, "at most 256"),
        ("Since < now() + 14", 16, "is not a duration"),
        ("Since < now() + Length", 16, "is not a duration"),
        ("Since < now() + Since", 16, "is not a duration"),
        ("Since < 1d - now()", 11, "only from a timestamp"),
        ("Since < now(1)", 12, "takes no argument"),
        ("Since < today()", 8, "functions: now()"),
        ("unreadable()", 0, "there is no function"),
        ("id > null", 5, "only be compared with =="),
        ("any(id) > 1", 0, "takes a list"),
        ("1 < any(Sizes)", 4, "left side"),
        ("len(id) > 1", 0, "takes a list"),
        ('Sizes like "1%"', 6, "cannot be applied to an item of Sizes"),
        ("Issuer.Untl > now()", 7, "did you mean Until?"),
        ('Issuer.Pin == "1"', 7, "cannot be queried"),
        ("Password == null", 0, "it is sensitive"),
        ('Labels == "x"', 7, "Labels.NAME"),
        ('Tags.env == "x"', 0, "renamed to Labels"),
        ("id.x > 1", 3, "only records and maps"),
        ("id[0] > 1", 3, "is not a list"),
        ("Sizes[1.5] > 1", 6, "a quoted key or an index"),
        ("Labels" + ".a" * MAX_TERMS, 5 + 2 * MAX_TERMS, f"more than {MAX_TERMS}"),
        ("id@prev > 3", 0, "is not available here"),
        ("id@last > 3", 3, "write id@prev"),
        ('Password == "x"', 0, "it is sensitive"),
        (f"id > {'9' * 41}", 5, "too large"),
        ("id > 1e999", 5, "too large"),
        ("(" * (MAX_DEPTH + 1) + "true" + ")" * (MAX_DEPTH + 1), MAX_DEPTH, "nested deeper"),
        (" || ".join(["true"] * (MAX_TERMS + 1)), 8 * MAX_TERMS, f"more than {MAX_TERMS}"),
    ],
)
def test_errors_point_at_their_column(text: str, column: int, message: str) -> None:
    with pytest.raises(BadExpression) as caught:
        compile_predicate(text, FIELDS)
    _, source_line, carets = caught.value.message.split("\n")
    assert source_line == f"  {text}"
    assert carets.index("^") - 2 == column
    assert message in caught.value.message + caught.value.hint


def test_overlong_expression_is_not_echoed() -> None:
    with pytest.raises(BadExpression, match=f"the limit is {MAX_LENGTH}") as caught:
        parse("x" * (MAX_LENGTH + 1))
    assert len(caught.value.message) < 100


TOKENS = st.sampled_from(
    [
        *FIELDS,
        *COMPARISONS,
        "&&",
        "||",
        "!",
        "(",
        ")",
        "[",
        "]",
        ",",
        "@prev",
        "+",
        "-",
        "/",
        '"x"',
        "'a'",
        "5",
        "2s",
        "%",
        *("null", "now()", "any(", "len(", ".Size", "[0]"),
    ]
)


@pytest.mark.slow
@given(st.text(max_size=40) | st.lists(TOKENS, max_size=12).map(" ".join))
def test_any_text_compiles_or_raises_bad_expression(text: str) -> None:
    try:
        predicate = compile_predicate(text, FIELDS)
    except BadExpression as error:
        assert error.message.count("\n") == 2
        return
    assert predicate(VALUES) in (True, False, None)
    assert predicate({}) in (True, False, None)
    assert compile_predicate(format_expression(parse(text)), FIELDS)(VALUES) == predicate(VALUES)


NUMBERS = st.integers(-(10**20), 10**20) | st.floats(-1e300, 1e300, allow_nan=False).map(lambda value: value + 0.0)
LITERALS = (
    st.builds(Literal, st.text(max_size=8) | st.booleans())
    | st.builds(Literal, NUMBERS, st.sampled_from(["", "s", "%", "KiB", "Cel"]))
)  # fmt: skip
NAMES = st.builds(Name, st.from_regex(r"[A-Za-z_][A-Za-z0-9_]{0,5}", fullmatch=True), st.booleans())


def _compound_nodes(nodes: st.SearchStrategy[Node]) -> st.SearchStrategy[Node]:
    operators = [operator for operator in COMPARISONS if operator != "in"]
    return (
        st.builds(Binary, st.sampled_from([*operators, "&&", "||", "+", "-", "*", "/"]), nodes, nodes)
        | st.builds(
            Binary, st.just("in"), nodes, st.builds(Items, st.lists(LITERALS, min_size=1, max_size=3).map(tuple))
        )
        | st.builds(Unary, st.just("!"), nodes)
        | st.builds(Unary, st.just("-"), NAMES)
    )


@pytest.mark.slow
@given(
    st.recursive(
        LITERALS | NAMES.filter(lambda name: name.name not in ("true", "false")), _compound_nodes, max_leaves=12
    )
)
def test_formatted_expression_parses_to_the_same_tree(node: Node) -> None:
    assert parse(format_expression(node)) == node


@pytest.mark.slow
@given(st.text(max_size=20))
def test_any_text_can_be_quoted(text: str) -> None:
    assert parse(quote(text)) == Literal(text)
