"""Checks that a boot log follows the required order of the boot steps (INV-30)."""

from collections.abc import Iterable, Mapping
from typing import Any

from covey.components.dcm.storage.boot_log import STEP_ORDER


def out_of_order(records: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return the violations of the boot order in a timeline.

    Only a step's first completion counts. `remote` steps finished before this node checked them, and are ignored.
    """
    first: dict[int, float] = {}
    for record in records:
        if record["how"] == "done":
            first.setdefault(record["step"], record["ms"])
            first[record["step"]] = min(first[record["step"]], record["ms"])
    return [
        f"step {after} at {first[after]} ms came before step {before} at {first[before]} ms"
        for before, after in sorted(STEP_ORDER)
        if before in first and after in first and first[after] < first[before]
    ]
