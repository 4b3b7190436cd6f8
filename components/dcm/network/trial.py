"""Decides which routes to try before the topology changes, and whether the results allow the change. Pure: no I/O.

A route is the set of paths on which one node may reach another for one service. A link falls back to any path of its
route, so a route that keeps all its paths cannot break, whatever their order. Every other route is *at risk*.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import permutations
from typing import NamedTuple

import msgspec
from covey.config.hints.suggestions import format_some
from covey.errors import Refused

from .routes import source_address
from .topology import CORE_SERVICES, Networks

MAX_PEERS = 10
"""Nodes to which one node tries its routes: the registry servers, then the next nodes by number."""

MIN_NEIGHBOURS = 2
"""Nodes other than servers to which a node tries its routes, however many servers there are."""

QUORUM_SERVICES = ("registry", "liveness")

MAX_NAMED = 3
"""Nodes or routes that a message lists."""


class Path(NamedTuple):
    """An address of a node, and the local address from which to connect ("" if none is chosen)."""

    node: int
    host: str
    source: str


class Route(NamedTuple):
    """The paths on which `service` may go from the node `origin` to the node `target`."""

    origin: int
    target: int
    service: str
    paths: frozenset[Path]


class TrialReport(msgspec.Struct, frozen=True):
    """The paths of one node that worked. `error` says why there is no result."""

    working: frozenset[Path] = frozenset()
    error: str = ""


class Trial:
    """The routes that must work before `old` becomes `new`. `servers` are the registry's voters."""

    def __init__(self, old: Networks, new: Networks, online: Collection[int], servers: Collection[int]) -> None:
        self._new = new
        self._online = sorted(set(online) & new.nodes.keys())
        self._servers = [number for number in self._online if number in servers]

        def routes(pairs: Iterable[tuple[int, int]], services: Collection[str]) -> Iterator[Route]:
            return (Route(*pair, service, _paths(new, *pair, service)) for pair in pairs for service in services)

        def at_risk(pairs: Iterable[tuple[int, int]], services: Collection[str] = CORE_SERVICES) -> list[Route]:
            return [route for route in routes(pairs, services) if not _paths(old, *route[:3]) <= route.paths]

        self.routes = at_risk((origin, target) for origin in self._online for target in self._peers_of(origin))
        self._quorum = 0
        if at_risk(permutations(sorted(set(servers) & new.nodes.keys()), 2), QUORUM_SERVICES):
            # A route that stays as it is may be broken already, so a majority has to confirm those too.
            self._quorum = len(servers) // 2 + 1
            self.routes = list(dict.fromkeys([*routes(permutations(self._servers, 2), QUORUM_SERVICES), *self.routes]))
        # These nodes cannot try their routes, so they cause a warning instead of a refusal.
        self._offline = [
            number
            for number in sorted(new.nodes.keys() - set(self._online))
            if at_risk(pair for peer in self._peers_of(number) for pair in ((number, peer), (peer, number)))
        ]

    def requests(self) -> dict[int, set[Path]]:
        """Return the paths that each node has to try."""
        paths: dict[int, set[Path]] = {}
        for route in self.routes:
            paths.setdefault(route.origin, set()).update(route.paths)
        return paths

    def evaluate(self, reports: Mapping[int, TrialReport]) -> list[str]:
        """Return warnings about what is unknown, given a report for each request. Raises Refused."""
        silent = {number: report.error for number, report in sorted(reports.items()) if report.error}
        if broken := [
            route
            for route in self.routes
            if route.origin not in silent and route.paths.isdisjoint(reports[route.origin].working)
        ]:
            raise Refused(
                f"the new routes do not work: {self._describe(broken)}",
                "repair that network or leave another enabled; see `covey liveness paths` and `covey doctor`",
            )
        if silent:
            raise Refused(
                f"{self._names(silent)} could not try the new routes ({next(iter(silent.values()))})",
                "try again; a change that only enables a network is always accepted",
            )
        if len(self._servers) < self._quorum:
            raise Refused(
                f"{self._quorum} registry servers must confirm the new routes, but only {len(self._servers)} can",
                "bring the other servers online",
            )
        if not self._offline:
            return []
        return [f"it is unknown whether the new routes work for {self._names(self._offline)} (not online)"]

    def _peers_of(self, origin: int) -> list[int]:
        servers = [number for number in self._servers if number != origin]
        others = [number for number in self._online if number != origin and number not in self._servers]
        # Higher numbers come first and then the order wraps around, which spreads the trials over all nodes.
        others.sort(key=lambda number: number < origin)
        return servers + others[: max(MIN_NEIGHBOURS, MAX_PEERS - len(servers))]

    def _describe(self, broken: Iterable[Route]) -> str:
        services: dict[tuple[int, int, frozenset[Path]], list[str]] = {}
        for route in broken:
            services.setdefault((route.origin, route.target, route.paths), []).append(route.service)
        phrases = []
        for (origin, target, paths), names in services.items():
            hosts = " or ".join(
                f"{path.host} from {path.source}" if path.source else path.host for path in sorted(paths)
            )
            phrases.append(
                f"{self._names([origin])} cannot reach {self._names([target])} at {hosts} ({', '.join(names)})"
            )
        return format_some(phrases, MAX_NAMED)

    def _names(self, numbers: Iterable[int]) -> str:
        return format_some([self._new.nodes[number].name for number in numbers], MAX_NAMED)


def _paths(networks: Networks, origin: int, target: int, service: str) -> frozenset[Path]:
    return frozenset(
        Path(target, address.partition("/")[0], source_address(networks, origin, networks.subnet_of(address)))
        for address in networks.addresses(target)
        if networks.priority(service, networks.network_of(address)) != 0
    )
