"""The class key `replication` of description files."""

from typing import Any

import covey
import pytest
from covey.controllers.runtime.binding import add_described_classes, bind
from covey.controllers.schema.classes import ClassDescription, from_wire, to_wire
from covey.errors import PluginError

SECTION = {"version": 1, "key": ["Name"], "attributes": {"Name": {"type": "string", "kind": "persistent"}}}


class Plain(covey.Controller):
    def describe(self) -> None: ...
    def discover(self) -> None: ...


class Partial(Plain, covey.Replicable):
    def start_instance(self, resource: covey.Resource) -> None: ...


Complete = type("Complete", (Partial,), dict.fromkeys(Partial.__abstractmethods__, Partial.start_instance))


def load(controller: type, file_format: int = 4, **keys: Any) -> ClassDescription:
    document = {"covey": file_format, "classes": {"Database": SECTION | keys}}
    return add_described_classes(bind("db", controller), document).classes[0]


def test_the_key_is_on_the_wire_and_in_the_fingerprint_only_if_it_is_set() -> None:
    plain, lossy, safe = load(Plain), *(load(Complete, replication=mode) for mode in ("asynchronous", "synchronous"))
    assert "replication" not in to_wire(plain)
    assert to_wire(safe)["replication"] == "synchronous"
    assert from_wire(to_wire(lossy)) == lossy
    assert len({plain.fingerprint, lossy.fingerprint, safe.fingerprint}) == 3


@pytest.mark.parametrize(
    ("controller", "file_format", "mode", "message"),
    [
        (Plain, 4, "synchronous", "Database has 'replication' but Plain is not a subclass of covey.Replicable"),
        (Partial, 4, "synchronous", r"promote\(\) is not implemented"),
        (Complete, 3, "synchronous", "format 4"),
        (Complete, 4, "quorum", "asynchronous"),
    ],
)
def test_a_class_that_cannot_be_replicated_is_refused(
    controller: type, file_format: int, mode: str, message: str
) -> None:
    with pytest.raises(PluginError, match=message):
        load(controller, file_format, replication=mode)
