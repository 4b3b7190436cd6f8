"""Collects the samples, deducts what must never expire, and names what still grows."""

from __future__ import annotations

from .levels import TOLERANCES, Gauge, Sample, is_level

KEYS_PER_DEPARTED_HOST = {
    "/cluster/revoked": 1,
    "/index/definition": 1,
    "/index/excluded": 3,
    "/index/former-name": 1,
    "/index/token": 1,
}
"""The tombstones and exclusions of an undefined host, by prefix."""


class History:
    def __init__(self) -> None:
        self.samples: list[Sample] = []

    def add(self, sample: Sample, departed_hosts: int) -> None:
        remainder = sample.copy()
        for prefix, count in KEYS_PER_DEPARTED_HOST.items():
            remainder[Gauge("keys", "", prefix)] -= count * departed_hosts
        self.samples.append(remainder)

    def find_growth(self) -> list[str]:
        """Describe each gauge that is not level."""
        growing = []
        for gauge in sorted(set().union(*self.samples)):
            values = [sample[gauge] for sample in self.samples]
            if not is_level(values, TOLERANCES[gauge.kind]):
                shown = reversed(values[:: -max(1, len(values) // 9)])
                growing.append(f"{gauge} grows: {' '.join(f'{value:,}' for value in shown)}")
        return growing
