"""The `Adapter` controller. It lists only addresses assigned to an interface, not all bindable ones."""

from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from covey.controllers.api.base import Controller, Found, Resource
from covey.controllers.api.escaping import escape_name, unescape_name
from covey.controllers.host.interfaces import addresses, interface, interfaces, link_speed
from covey.errors import Gone

_COUNTER_FIELDS = {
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
        for address in sorted(addresses(), key=lambda item: (item.value.version, item.value.ip, item.value.network)):
            assigned[address.interface].append(str(address.value))
        for link in sorted(interfaces(), key=lambda link: link.name):
            yield Found(
                "Adapter",
                key={"Name": escape_name(link.name)},
                Addresses=list(dict.fromkeys(assigned[link.number])),
                Mac=link.hardware_address.ljust(6, b"\0").hex(":") if link.hardware_address else None,
                Mtu=link.mtu,
                Loopback=link.loopback,
            )

    def read(self, resource: Resource) -> dict[str, Any]:
        """Return the interface's state and its counters since boot."""
        name = resource.key["Name"]
        link = interface(unescape_name(name))
        if link is None:
            raise Gone(f"network interface {name} not found")
        speed = link_speed(link.name)
        counters = {attribute: getattr(link.counters, field, None) for attribute, field in _COUNTER_FIELDS.items()}
        return {"Up": link.running, "Speed": speed and speed * 1_000_000, **counters}
