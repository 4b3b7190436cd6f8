"""Finds the places where a template tests a label as if it were a boolean or a number. A label is always text.

The renderer loads this file by its path, so it imports nothing of covey.
"""

from collections.abc import Iterator

from jinja2 import nodes

COMPARING_TESTS = ("eq", "equalto", "==", "ne", "!=", "in", "sameas", "lt", "<", "le", "<=", "gt", ">", "ge", ">=")


def find_label_warnings(tree: nodes.Template) -> list[str]:
    """Return a warning for each test of a label that cannot work."""
    warnings = []
    for expression in _find_truth_tests(tree):
        if label := _label_of(expression):
            warnings.append(
                f"line {expression.lineno}: the label {label} is text, so even `{label}: false` counts as true; "
                "write `== 'true'` or `is defined`"
            )
    for expression, other in _find_comparisons(tree):
        label = _label_of(expression)
        constant = _non_text_constant(other)
        if label and constant:
            warnings.append(
                f"line {expression.lineno}: the label {label} is text, so it cannot be compared with {constant}; "
                f"write '{constant}', or convert the label"
            )
    return list(dict.fromkeys(warnings))


def _find_truth_tests(tree: nodes.Template) -> Iterator[nodes.Node]:
    """Yield the expressions that are used as conditions."""
    for node in tree.find_all(nodes.Node):
        match node:
            case nodes.If(test=test) | nodes.CondExpr(test=test) | nodes.For(test=test) | nodes.Not(node=test) if test:
                yield from _split_condition(test)
            case nodes.Filter(name="selectattr" | "rejectattr", args=[nodes.Const() as path]):
                yield _as_lookup(path)  # With one argument, these filters test whether the attribute is true.


def _split_condition(condition: nodes.Node) -> Iterator[nodes.Node]:
    """Yield the operands that `and` and `or` join in a condition, or else the whole condition."""
    if isinstance(condition, nodes.And | nodes.Or):
        yield from _split_condition(condition.left)
        yield from _split_condition(condition.right)
    else:
        yield condition


def _find_comparisons(tree: nodes.Template) -> Iterator[tuple[nodes.Node, nodes.Node]]:
    """Yield each expression that is compared, and what it is compared with."""
    for node in tree.find_all(nodes.Node):
        match node:
            case nodes.Compare(expr=left, ops=[first, *_]):
                yield left, first.expr
                yield first.expr, left
            case nodes.Test(name="true" | "false"):
                yield node.node, nodes.Const(node.name == "true")
            case nodes.Test(args=[other]) if node.name in COMPARING_TESTS:
                yield node.node, other
            case nodes.Filter(name="selectattr" | "rejectattr", args=[nodes.Const() as path, _, other]):
                yield _as_lookup(path), other


def _as_lookup(path: nodes.Const) -> nodes.Node:
    """Convert a filter's argument such as 'labels.rack' to the expression `item.labels.rack`."""
    expression: nodes.Node = nodes.Name("item", "load")
    for name in str(path.value).split("."):
        expression = nodes.Getattr(expression, name, "load", lineno=path.lineno)
    return expression


def _label_of(expression: nodes.Node | None) -> str | None:
    """Return "rack" for an expression such as `node.labels.rack`, or None if the expression reads no label."""
    if isinstance(expression, nodes.Filter) and expression.name in ("default", "d"):
        return _label_of(expression.node)  # The `x` of `x | default(...)`.
    container, label = _split_lookup(expression)
    _, attribute = _split_lookup(container)
    return label if attribute == "labels" else None


def _split_lookup(expression: nodes.Node | None) -> tuple[nodes.Node | None, str | None]:
    """Return the `a` and the 'b' of `a.b`, `a['b']` or `a.get('b')`."""
    match expression:
        case nodes.Getattr(node=container, attr=name) | nodes.Getitem(node=container, arg=nodes.Const(value=name)):
            return container, name
        case nodes.Call(node=nodes.Getattr(node=container, attr="get"), args=[nodes.Const(value=name), *_]):
            return container, name
    return None, None


def _non_text_constant(expression: nodes.Node) -> str | None:
    """Return a literal number or boolean as text, such as "3" or "true", or None for any other expression.

    For a list or a tuple, return its first such literal.
    """
    items = expression.items if isinstance(expression, nodes.List | nodes.Tuple) else [expression]
    for item in items:
        if isinstance(item, nodes.Const) and isinstance(item.value, int | float):
            return str(item.value).lower()
    return None
