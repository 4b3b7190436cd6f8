"""A node's access to the units that the cluster has recorded for declared numbers.

The first time that a declaration has a plain number for an attribute, the attribute's unit is stored in the registry.
The number then keeps its meaning if a later version of the class has another unit.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from covey.bus.rpc.client import Client
from covey.components.interfaces.registry import Comparison, Operation, call_registry
from covey.components.management.declared.model.units import UNITS_PREFIX, Units, units_in_use
from covey.components.resources.rpc.class_variants import ClassVariants
from covey.components.sections.service import read_stored
from covey.controllers.schema.classes import ClassDescription


class UnitRecord:
    """Caches the record, whose entries never change."""

    def __init__(self, bus: Client, variants: ClassVariants) -> None:
        self._bus = bus
        self._variants = variants
        self._known: dict[str, Units] = {}

    async def fetch(
        self, description: ClassDescription, all_values: Sequence[Mapping[str, Any]], complete: bool
    ) -> Units:
        """Return the recorded units of a class, reading them again if those of `all_values` are not cached.

        A unit is missing if the attribute had none when its number was declared, or if no apply has recorded it. With
        `complete`, the missing ones are recorded now. Raises CoveyError.
        """
        cls = description.name
        needed = units_in_use([description], all_values).keys()
        while not needed <= self._known.setdefault(cls, {}).keys():
            stored = await read_stored(self._bus, UNITS_PREFIX)
            self._known[cls] = stored.values.get(cls, {})
            if needed <= self._known[cls].keys() or not complete:
                break
            # The oldest version of the class supplies the units, unless another node records them first.
            await self._variants.wait_for_reports()
            versions = [variant.description for variant in await self._variants.fetch_variants(cls)]
            units = units_in_use([*versions, description], all_values) | self._known[cls]
            unchanged = Comparison(UNITS_PREFIX + cls, stored.revisions.get(cls, 0))
            await call_registry(self._bus).txn(compare=(unchanged,), then=(Operation("put", unchanged.key, units),))
        return self._known[cls]
