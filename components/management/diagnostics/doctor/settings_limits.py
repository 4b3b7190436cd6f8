"""Checks the fixed limits on what the cluster file and its declarations store."""

import asyncio

import msgspec
from covey.bus.rpc.client import Client
from covey.components.interfaces.health import Finding
from covey.components.management.cluster_file.application_section import MAX_APPLICATIONS
from covey.components.management.declared.model.actors import JOURNALS_PREFIX
from covey.components.management.declared.model.declaration import MAX_DECLARATIONS, MAX_SECTION_BYTES, PREFIX
from covey.components.management.declared.node.execution.journal import MAX_STORED_BYTES
from covey.components.management.declared.store.removals import read_removals
from covey.components.policy.limits import check_limit
from covey.components.records.registry_keys import APPLICATIONS_PREFIX, MAX_VALUE_BYTES
from covey.components.sections.owners import OWNERS_KEY
from covey.components.sections.service import read_stored
from covey.errors import CoveyError

READ_TIMEOUT_SECONDS = 8.0
"""The time for all reads together. On a faulty path, they must not use up the timeout of `covey doctor`."""

PRUNE_HINT = "delete unused entries from the cluster file, and apply it with --prune"
REMOVALS_HINT = "`covey cluster drift` lists them; bring their nodes back, or undefine those that are gone"
JOURNAL_HINT = "declare fewer resources of its classes, or change fewer at a time"


async def check_settings_limits(bus: Client) -> list[Finding]:
    """Return a warning for each limit that is nearly reached. This needs a quorum.

    `owners` records which team each entry of the cluster file belongs to. A controller's *actor* is the one node that
    manages its cluster-scoped resources, and a *journal* holds the actor's records of the declared ones.
    """
    try:
        async with asyncio.timeout(READ_TIMEOUT_SECONDS):
            declarations = (await read_stored(bus, PREFIX)).values
            applications = (await read_stored(bus, APPLICATIONS_PREFIX)).values
            journals = (await read_stored(bus, JOURNALS_PREFIX)).values
            owners = (await read_stored(bus, OWNERS_KEY)).values
            removals, _ = await read_removals(bus)
    except TimeoutError:
        message = f"the limits of the settings could not be checked within {READ_TIMEOUT_SECONDS:g} s"
        return [Finding("doctor.limit", "warning", None, message, "run `covey doctor` on the registry's primary")]
    except CoveyError:
        return []  # Other checks report a registry that cannot be read.
    findings = [
        *check_limit("declarations", len(declarations), MAX_DECLARATIONS, PRUNE_HINT),
        *_check_size("declarations", declarations, MAX_SECTION_BYTES, PRUNE_HINT),
        *check_limit("pending removals", len(removals.items), MAX_DECLARATIONS, REMOVALS_HINT),
        *_check_size("pending removals", removals, MAX_VALUE_BYTES, REMOVALS_HINT),
        *check_limit("grants", len(applications), MAX_APPLICATIONS, PRUNE_HINT),
        *_check_size("the names of owned entries", owners, MAX_VALUE_BYTES, PRUNE_HINT),
    ]
    for controller, journal in journals.items():
        findings += _check_size(f"the records of the actor of {controller}", journal, MAX_STORED_BYTES, JOURNAL_HINT)
    return findings


def _check_size(subject: str, value: object, limit: int, hint: str) -> list[Finding]:
    return check_limit(subject, len(msgspec.json.encode(value)), limit, hint, in_bytes=True)
