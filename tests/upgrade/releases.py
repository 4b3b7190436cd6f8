"""The released commits, oldest first. `RELEASES` in the Makefile lists the same."""

from pathlib import Path

V0_1 = "52fbf17"
V0_2 = "6645589"  # Added leases, failover, enrolment and the etcd engine.
V0_3 = "60d644b"  # Added declared resources, the settings history, webhooks, scheduled backups and the quota.
V0_4 = "60786a9"  # Added files, rollouts, the hold, applications, fence devices, silences and replicated services.
V0_5 = "27fcddd"  # Added parked changes, turns for removals, and format 2 of the journal and of a database's identity.
V0_6 = "407499e"  # Added labels, owners, actors, paced links, and format 3 of the journal and of saved files.
V0_7 = "c20a2d8"  # Added job queues, headers, the journal of retained events, and format 4 of the journal.
V0_8 = "c72329d"  # Added streams, durable events, and the formats 2 of jobs, 5 of the journal and 8 of failover.
V0_9 = "bf9d47b"  # Added halted steps with format 6 of the journal, stored offers, and Celery's results.
V0_10 = "4ec2c47"  # Added references, priorities with format 3 of jobs, and format 5 of saved files.
RELEASES = (V0_1, V0_2, V0_3, V0_4, V0_5, V0_6, V0_7, V0_8, V0_9, V0_10)

PREVIOUS = RELEASES[-1]
"""The only release whose nodes and client libraries run beside this checkout's."""

GUARD_RELEASES = (V0_8, V0_9, V0_10)
"""The releases whose failover guard may still run at an upgrade. A daemon of 0.10.0 keeps each of them."""

FIXTURES = Path(__file__).parent / "fixtures"


def since(release: str) -> tuple[str, ...]:
    """Return a release and all later ones."""
    return RELEASES[RELEASES.index(release) :]
