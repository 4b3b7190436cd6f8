"""Saves the samples, deducts what must never expire, and names what still grows.

`python -m year.growth FILE` judges the samples of an earlier run.
"""

import csv
import sys
from collections import Counter, defaultdict
from pathlib import Path

from .levels import MIN_SAMPLES, Gauge, Sample, is_level

KEYS_PER_DEPARTED_HOST = {
    "/cluster/revoked": 1,
    "/index/definition": 1,
    "/index/excluded": 3,
    "/index/former-name": 1,
    "/index/token": 1,
}
"""The tombstones and exclusions of an undefined host, by prefix."""

DEPARTED_HOSTS = Gauge("departed hosts", "", "")


def save_sample(path: Path, day: int, sample: Sample, departed_hosts: int) -> None:
    values = {**sample, DEPARTED_HOSTS: departed_hosts}
    with path.open("a", newline="") as file:
        csv.writer(file).writerows((day, *gauge, value) for gauge, value in sorted(values.items()))


def load_samples(path: Path) -> list[Sample]:
    """Return the saved samples, without the keys that record departed hosts."""
    by_day: dict[str, Sample] = defaultdict(Counter)
    with path.open(newline="") as file:
        for row in csv.DictReader(file):
            by_day[row["day"]][Gauge(row["kind"], row["node"], row["place"])] = int(row["value"])
    for sample in by_day.values():
        departed_hosts = sample.pop(DEPARTED_HOSTS)
        for prefix, count in KEYS_PER_DEPARTED_HOST.items():
            sample[Gauge("keys", "", prefix)] -= count * departed_hosts
    return list(by_day.values())


def find_growth(samples: list[Sample]) -> list[str]:
    """Describe each gauge that is not level."""
    if len(samples) < MIN_SAMPLES:
        return [f"growth shows only in {MIN_SAMPLES} samples or more"]
    growing = []
    for gauge in sorted(set().union(*samples)):
        values = [sample[gauge] for sample in samples]
        if not is_level(values, gauge.tolerance):
            shown = reversed(values[:: -max(1, len(values) // 9)])
            growing.append(f"{gauge} grows: {' '.join(f'{value:,}' for value in shown)}")
    return growing


def main() -> int:
    growing = find_growth(load_samples(Path(sys.argv[1])))
    print("\n".join(growing) or "everything is level")
    return int(bool(growing))


if __name__ == "__main__":
    sys.exit(main())
