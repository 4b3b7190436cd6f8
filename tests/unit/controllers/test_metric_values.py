"""A user without a role gets the values that metrics export, and no others."""

from typing import Any

import pytest
from covey.cli.metrics.naming import derive_metrics
from covey.cli.metrics.resource_samples import add_resources
from covey.cli.metrics.series import Samples
from covey.controllers.schema.classes import Action, Attribute, ClassDescription, Field
from covey.controllers.schema.metric_values import exported_class, exported_row
from covey.controllers.schema.queries import LastKnown, Row

SECRET = "hunter2"
PORT = Field(name="Port", type="uint32")
TEXT = Field(name="Text", type="string", default=SECRET, has_default=True)
ATTRIBUTES: dict[str, dict[str, Any]] = {
    "Name": {"type": "string", "default": SECRET},
    "Size": {"type": "uint32"},
    "Pin": {"type": "uint32", "sensitive": True},
    "Text": {"type": "string", "default": SECRET},
    "Since": {"type": "timestamp"},
    "State": {"type": "string", "enum": ("up", "down")},
    "Flags": {"type": "string", "enum": ("a", "b"), "many": True},
    "Target": {"type": "record", "fields": (PORT, TEXT)},
    "Ports": {"type": "map", "values": PORT},
    "Variables": {"type": "map", "values": TEXT},
}
CLASS = ClassDescription(
    name="Thing",
    version=1,
    controller="things",
    key=("Name",),
    attributes=tuple(Attribute(name=name, kind="dynamic", **each) for name, each in ATTRIBUTES.items()),
    actions=(Action(name="Say", arguments=(TEXT,)),),
)
VALID = {
    "Size": 3,
    "Pin": SECRET,
    "Text": SECRET,
    "Since": "2027-01-01T00:00:00Z",
    "State": "up",
    "Flags": ["a"],
    "Target": {"Port": 80, "Text": SECRET},
    "Ports": {"web": 80, "mail": None},
    "Variables": {SECRET: SECRET},
}


def render(description: ClassDescription, row: Row) -> str:
    samples = Samples()
    add_resources(samples, [(derive_metrics([description])[0], [row])], 1000)
    return samples.text()


@pytest.mark.parametrize(
    "values",
    [VALID, {}, *(dict.fromkeys([*VALID, "Removed"], each) for each in (SECRET, [SECRET], {"Port": SECRET}))],
    ids=["valid", "unknown", "text", "list", "map"],
)
def test_the_exported_part_has_no_text_and_gives_the_same_metrics(values: dict[str, Any]) -> None:
    """A value from before an upgrade of its controller can have any type."""
    key = {"Name": "first"}
    row = Row("Thing", "1-a", key, 1, key | values, 1.5, SECRET, last_known={"Text": LastKnown(SECRET, 1.0)})
    reduced = exported_class(CLASS), exported_row(CLASS, row)
    assert SECRET not in repr(reduced)
    assert render(*reduced) == render(CLASS, row)
