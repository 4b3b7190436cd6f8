"""The warning about a limit that is nearly reached."""

from covey.components.policy.limits import check_limit


def test_the_warning_begins_at_four_fifths():
    assert check_limit("leases", 1599, 2000, "") == []
    (finding,) = check_limit("leases", 1600, 2000, "")
    assert finding.message == "leases are at 80% of their limit: 1,600 of 2,000"


def test_sizes_have_units():
    (finding,) = check_limit("jobs", 120 << 20, 128 << 20, "", in_bytes=True)
    assert finding.message.endswith("120 MiB of 128 MiB")
