"""Tells whether a lack of memory may have cost a script one of its commands.

By default, Linux lets a fork succeed, and its OOM killer ends a process when the host or a cgroup runs out of memory.
The kernel counts those kills, but does not say whose process it was.

With strict accounting (`vm.overcommit_memory=2`), Linux instead refuses a fork that would exceed its *commit limit*.
Nothing counts those refusals, so the only sign is that little more memory would fit.
"""

from pathlib import Path

PROC = Path("/proc")

STRICT_ACCOUNTING = "2"

SCRIPT_KIBIBYTES = 32 * 1024
"""The memory that a script is assumed to need at once."""


def count_oom_kills() -> int:
    """Return a number that rises when the OOM killer ends any process of this host."""
    return _read_counters("vmstat").get("oom_kill", 0)


def is_near_commit_limit() -> bool:
    """Return whether strict accounting leaves too little memory for a script. Unreadable counts as no."""
    try:
        accounting = (PROC / "sys/vm/overcommit_memory").read_text().strip()
    except OSError:
        return False
    if accounting != STRICT_ACCOUNTING:
        return False
    kibibytes = _read_counters("meminfo")
    if "CommitLimit" not in kibibytes:
        return False
    return kibibytes["Committed_AS"] + SCRIPT_KIBIBYTES > kibibytes["CommitLimit"]


def _read_counters(name: str) -> dict[str, int]:
    """Parse a file in /proc with lines such as "oom_kill 3" or "CommitLimit: 1024 kB". Unreadable counts as empty."""
    try:
        lines = (PROC / name).read_text().splitlines()
    except OSError:
        return {}
    return {words[0].removesuffix(":"): int(words[1]) for words in map(str.split, lines)}
