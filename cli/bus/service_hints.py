"""Says where a service is, or what was probably meant, after a node has reported that it lacks the service."""

from collections.abc import Callable, Mapping

from covey.cli.core.session import Session
from covey.components.client.providers import find_providers
from covey.config.hints.suggestions import closest_match, format_some
from covey.errors import NoService

SEARCH_TIMEOUT_SECONDS = 2.0
"""How long the error may be delayed for the sake of its hint."""


async def improve_hint(session: Session, error: NoService, service: str, advise: Callable[[str], str]) -> None:
    """Replace the error's hint by one that considers all nodes. `advise(node)` says how to reach a node's service."""
    if error.details.get("service") != service:
        return  # The service exists, and its handler has passed on the error of another call.
    if providers := await find_providers(session.bus, min(SEARCH_TIMEOUT_SECONDS, session.remaining_seconds / 2)):
        error.hint = _choose_hint(service, providers, advise)


def _choose_hint(service: str, providers: Mapping[str, list[str]], advise: Callable[[str], str]) -> str:
    """Return the hint for a missing service: it is on other nodes, was written as SERVICE.METHOD, or is misspelled."""
    if service in providers:
        nodes = sorted(providers[service])
        return f"it is on {format_some(nodes)}: {advise(nodes[0])}"
    prefix, _, method = service.rpartition(".")
    if prefix in providers:
        nodes = sorted(providers[prefix])
        return f"the service is '{prefix}'; call its method with `covey call {prefix} {method} --node {nodes[0]}`"
    if similar := closest_match(service, providers):
        return f"did you mean '{similar}', on {format_some(sorted(providers[similar]))}?"
    return "`covey bus services` lists the services of all nodes"
