"""The field types for labels and selectors. Values keep the text of the file, so `rack: 01` is "01"."""

from typing import Annotated, Any

from covey.config.labels import MAX_LABELS, key_problem, value_problem
from covey.config.loading.error_messages import validation_error
from covey.config.loading.verbatim import KeepText
from pydantic import BeforeValidator, WithJsonSchema

_EXAMPLE_HINT = "write KEY: VALUE for each label, such as {role: web, site: a}"
_SCHEMA = {
    "type": "object",
    "maxProperties": MAX_LABELS,
    "additionalProperties": {"anyOf": [{"type": "string"}, {"type": "number"}, {"type": "boolean"}]},
}


def validate_labels(labels: Any) -> dict[str, str]:
    """Return labels in the order of their keys, or raise a validation error."""
    if not isinstance(labels, dict):
        raise validation_error("wrong_type", "labels must be a mapping", _EXAMPLE_HINT)
    if len(labels) > MAX_LABELS:
        message = f"at most {MAX_LABELS} labels are allowed, not {len(labels)}"
        raise validation_error("bad_value", message, "remove some", at_key=True)
    for key, value in labels.items():
        if problem := key_problem(key):
            raise validation_error("bad_value", problem, _EXAMPLE_HINT, at=(key,), at_key=True)
        if problem := value_problem(key, value):
            raise validation_error("bad_value", problem, _EXAMPLE_HINT, at=(key,))
    return dict(sorted(labels.items()))


def validate_selector(selector: Any) -> dict[str, str]:
    """Like `validate_labels`, but refuse an empty mapping, which could mean all nodes or none."""
    if selector == {}:
        hint = "name a label, such as {role: web}, or omit the key for all nodes"
        raise validation_error("bad_value", "a selector needs at least one label", hint)
    return validate_labels(selector)


Labels = Annotated[dict[str, str], KeepText(), BeforeValidator(validate_labels), WithJsonSchema(_SCHEMA)]
Selector = Annotated[
    dict[str, str], KeepText(), BeforeValidator(validate_selector), WithJsonSchema({**_SCHEMA, "minProperties": 1})
]
