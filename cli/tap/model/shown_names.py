"""The names under which the tap shows a message. A filter accepts each of them.

A message from `client-7@1` may be shown as from `shop@n1` or `shop`, its topic `shop.order` as `order`, and its trace
id in four characters. Whatever a line shows must select that line, so a filter compares a field with all of its names.
"""

from covey.bus.capture.record import Record
from covey.bus.text.node_names import NodeFormatter
from covey.bus.text.trace_ids import short_trace_id

from .processes import Processes


class ShownNames:
    """Lists the names of a message's fields, by what is known so far about processes and nodes."""

    def __init__(self, processes: Processes, node_names: NodeFormatter) -> None:
        self._processes = processes
        self._node_names = node_names

    def of(self, record: Record, field: str) -> list[str]:
        """Return the names of `source`, `destination`, `topic` or `cause`."""
        match field:
            case "source":
                return self.of_address(record.source)
            case "destination":
                return self.of_recipient(record.destination, record)
            case "cause":
                return [record.cause, short_trace_id(record.cause)]
        return [record.topic]

    def of_address(self, address: str) -> list[str]:
        """Return an address under each name of its process: without a node, and with the node's number and name."""
        node = address.partition("@")[2]
        names = []
        for name in self._processes.all_names(address):
            names.append(name)
            if node:
                names += [f"{name}@{node}", self._node_names.address(f"{name}@{node}")]
        return names

    def of_recipient(self, destination: str, record: Record) -> list[str]:
        """Return the names of a message's recipient. A request need not say on which node that is."""
        if not destination:
            return [""]
        service, _, node = destination.partition("@")
        if node.isdecimal():
            return self.of_address(destination)
        numbers = [number for number, name in self._node_names.names.items() if name == node]
        if node in ("", "any"):  # The request has stayed on its caller's node, or reached the node that saw it.
            numbers = [record.node]
        return [service, destination, *(name for number in numbers for name in self.of_address(f"{service}@{number}"))]
