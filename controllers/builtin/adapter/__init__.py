"""The `Adapter` controller. It lists only addresses assigned to an interface, not all bindable ones."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from ....config.host.interfaces import addresses, interface, interfaces, link_speed
from ....errors import Gone
from ...api.base import Controller, Found, Resource
from ..escaping import escaped, unescaped

_COUNTERS = {
    "BytesIn": "bytes_in",
    "BytesOut": "bytes_out",
    "PacketsIn": "packets_in",
    "PacketsOut": "packets_out",
    "ErrorsIn": "errors_in",
    "ErrorsOut": "errors_out",
    "DropsIn": "drops_in",
    "DropsOut": "drops_out",
}


class Adapter(Controller):
    """Network interfaces."""

    description = "adapter.yaml"

    def discover(self) -> Iterator[Found]:
        """Yield every interface, up or down, with its addresses under any label."""
        assigned: dict[int, list[str]] = defaultdict(list)
        for address in sorted(addresses(), key=lambda one: (one.value.version, one.value.ip, one.value.network)):
            assigned[address.interface].append(str(address.value))
        for one in sorted(interfaces(), key=lambda one: one.name):
            yield Found(
                "Adapter",
                key={"Name": escaped(one.name)},
                Addresses=list(dict.fromkeys(assigned[one.number])),
                Mac=one.hardware_address.ljust(6, b"\0").hex(":") if one.hardware_address else None,
                Mtu=one.mtu,
                Loopback=one.loopback,
            )

    def read(self, resource: Resource) -> dict[str, Any]:
        """Return the interface's state and its counters since boot."""
        name = resource.key["Name"]
        found = interface(unescaped(name))
        if found is None:
            raise Gone(f"network interface {name} not found")
        speed = link_speed(found.name)
        counters = {attribute: getattr(found.counters, field, None) for attribute, field in _COUNTERS.items()}
        return {"Up": found.running, "Speed": speed and speed * 1_000_000, **counters}
