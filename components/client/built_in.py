"""The names of covey's own clients, with those of its optional components, which the bus does not know."""

from covey.bus.routine import CORE_CLIENTS, CORE_COMPONENTS

COMPONENTS = (*CORE_COMPONENTS, "failover")
"""The addresses of covey's own processes that work in the background."""

BUILT_IN = (*CORE_CLIENTS, "backups", "covey-apps", "covey-queue", "failover")
"""The names of all of covey's own clients."""
