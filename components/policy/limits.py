"""The warning of `covey doctor` about a fixed limit that fills over time. Each component checks its own limits."""

from covey.components.interfaces.health import Finding

WARNING_PERCENT = 80


def check_limit(
    subject: str, used: int, limit: int, hint: str, *, in_bytes: bool = False, node: int | None = None
) -> list[Finding]:
    """Return a list with the warning `doctor.limit` if at least 80% of a positive `limit` is used, or else no warning.

    `subject` is a plural, such as "leases" or "the clients of n1". `hint` says how to make room. `in_bytes` shows the
    amounts as sizes. `node` is the number of the node whose limit it is, or None for one of the cluster.
    """
    percent = used * 100 // limit
    if percent < WARNING_PERCENT:
        return []
    amount = f"{_format_size(used)} of {_format_size(limit)}" if in_bytes else f"{used:,} of {limit:,}"
    return [Finding("doctor.limit", "warning", node, f"{subject} are at {percent}% of their limit: {amount}", hint)]


def _format_size(size: int) -> str:
    return f"{size / 2**20:,.0f} MiB" if size >= 10 * 2**20 else f"{size / 2**10:,.0f} KiB"
