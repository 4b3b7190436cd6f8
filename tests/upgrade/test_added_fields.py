"""A node of the previous release reads a stored value with this release's optional fields as if it lacked them."""

import subprocess

import pytest
from covey.components.management.declared.node.execution.journal import decode_records, encode_records
from covey.components.management.declared.node.state.record import Record
from upgrade.mixed_cluster import PYTHONS
from upgrade.releases import PREVIOUS

pytestmark = pytest.mark.long

REWRITE_JOURNAL = """
import sys
from covey.components.management.declared.node.execution.journal import decode_records, encode_records

sys.stdout.buffer.write(encode_records(decode_records(sys.stdin.buffer.read())))
"""


def test_the_previous_release_ignores_the_mark_of_an_earlier_original() -> None:
    journal = encode_records({"Box": {"1-a": Record(name="shop", has_earlier_original=True)}})
    rewritten = subprocess.check_output([PYTHONS[PREVIOUS], "-Pc", REWRITE_JOURNAL], input=journal)
    assert rewritten != journal
    assert decode_records(rewritten) == {"Box": {"1-a": Record(name="shop")}}
