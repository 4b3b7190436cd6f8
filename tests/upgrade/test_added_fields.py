"""A node of 0.9.0 reads a stored value with this release's optional fields as if it lacked them."""

import subprocess
from typing import Any

import msgspec
import pytest
from covey.components.management.alerts import definitions
from covey.components.management.declared.model.references import Reading
from covey.components.management.declared.node.state.record import Record
from covey.components.management.declared.node.state.states import Failure
from covey.components.management.declared.rollouts.stored import Applied
from covey.plugins.builtin.queue import records
from upgrade.mixed_cluster import PYTHONS
from upgrade.releases import PREVIOUS

pytestmark = pytest.mark.long

COMPARE = """
import pkgutil, sys, msgspec

kind = pkgutil.resolve_name(sys.argv[1])
without, with_fields = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=tuple[kind, kind])
assert without == with_fields, with_fields
"""

JOB = records.Record("running", number=1, data=records.NO_DATA, attempts=3, created=1.0, since=2.0)
ADDED = [
    (definitions.Record("hot", "digest", "Host", "1-a", {}, 1), {"former_severities": ("info",)}),
    (Failure("it broke", "turn-1"), {"is_collateral": True}),
    (Record(name="site"), {"known_values": {"Text": "digest"}}),
    (Applied({"site": "digest"}), {"normal_forms": {"site": {"Mode": "digest"}}}),
    (Applied(), {"readings": {"web.Port": Reading()}, "definition_id": "id"}),
    (JOB, {"is_offer": True, "is_unrepeatable": True, "expires": True}),
    (records.LostClaim("worker", 1, 1), {"is_offer": True, "is_prefetched": True}),
]


@pytest.mark.parametrize(("value", "fields"), ADDED, ids=[",".join(fields) for _, fields in ADDED])
def test_the_previous_release_ignores_an_added_field(value: msgspec.Struct, fields: dict[str, Any]) -> None:
    with_fields = msgspec.structs.replace(value, **fields)
    assert msgspec.msgpack.encode(with_fields) != msgspec.msgpack.encode(value)
    command = [PYTHONS[PREVIOUS], "-Pc", COMPARE, f"{type(value).__module__}:{type(value).__name__}"]
    subprocess.run(command, input=msgspec.msgpack.encode([value, with_fields]), check=True)
