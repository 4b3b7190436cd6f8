"""Decides which attributes `covey resource ls` keeps when the terminal is too narrow for all."""

from collections.abc import Callable, Sequence
from itertools import zip_longest

MAIN_ATTRIBUTES = {
    "Adapter": ("Up", "Addresses", "BytesIn", "BytesOut"),
    "App": ("State", "Version", "Restarts", "Pid", "Run", "User", "Error"),
    "FileSystem": ("PercentUsed", "Size", "Available", "Type", "Used"),
    "Host": ("Load1", "CpuPercent", "MemoryUsed", "MemoryTotal", "Uptime"),
    "Plugin": ("State", "Version"),
    "Process": ("Count", "CpuPercent", "Memory"),
    "Service": ("ActiveState", "SubState", "Enabled"),
}
"""What users look for first in the built-in classes, whose descriptions have another order."""


def sort_by_priority(cls: str, names: Sequence[str], is_dynamic: Callable[[str], bool]) -> list[str]:
    """Return the main attributes of a class, and then its persistent and dynamic ones alternately."""
    main = [name for name in MAIN_ATTRIBUTES.get(cls, ()) if name in names]
    others = [name for name in names if name not in main]
    persistent = [name for name in others if not is_dynamic(name)]
    dynamic = [name for name in others if is_dynamic(name)]
    return main + [name for pair in zip_longest(persistent, dynamic) for name in pair if name is not None]
