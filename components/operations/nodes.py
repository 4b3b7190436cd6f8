"""`bus.nodes`: what `covey node offline`, `online`, `restart` and `undefine` do, for programs."""

from covey.bus.rpc.client import Client
from covey.components.interfaces.nodes import NodeDetails, NodeState, UndefinedNode

from .hazards import let_force_accept
from .logged import LoggedOperation, marking_errors_may_have_run, operating, refuse_unconfirmed, require_booleans
from .node_numbers import node_number
from .node_states import TIMEOUT_SECONDS, bring_online, take_offline, undefine_node
from .restart import RESTART_TIMEOUT_SECONDS, Restarted
from .restart_request import restart_by_request


class Nodes:
    """The cluster's nodes: `bus.nodes`. The keywords are the options of the `covey node` commands.

    `node` is a name or a number. A method raises Refused if it would cost the quorum, leave a failover service nowhere
    to run, or make commits wait. With `if_safe=False`, that is only a warning of the logger `covey.operations`.
    `timeout` is in seconds, and by default that of the command. `offline` and `online` raise Unreachable if the node's
    daemon is down.
    """

    def __init__(self, bus: Client) -> None:
        self._bus = bus

    async def offline(
        self, node: str | int, *, if_safe: bool | None = None, wait: bool = True, timeout: float | None = None
    ) -> NodeState | NodeDetails:
        """Take a node offline, leaving its daemon running. `if_safe=True` refuses even after a loss of quorum."""
        require_booleans(wait=wait)
        _check_if_safe(if_safe)
        async with operating(self._bus, timeout, TIMEOUT_SECONDS) as operation:
            return await take_offline(operation, str(node), if_safe=if_safe, wait=wait)

    async def online(
        self, node: str | int, *, wait: bool = True, timeout: float | None = None
    ) -> NodeState | NodeDetails:
        """Bring a node online."""
        require_booleans(wait=wait)
        async with operating(self._bus, timeout, TIMEOUT_SECONDS) as operation:
            return await bring_online(operation, str(node), wait=wait)

    async def restart(
        self, node: str | int, *, force: bool = False, if_safe: bool | None = None, timeout: float | None = None
    ) -> Restarted:
        """Restart a node's daemon without interrupting its failover services, and wait until it has rejoined.

        This may be the connection's own node. Raises RestartPostponed if the restart would not be safe.
        `if_safe=False` accepts an outage of the registry, and so does `force` unless `if_safe` is True. `timeout`
        applies to each wait separately.
        """
        require_booleans(force=force)
        _check_if_safe(if_safe)
        operation = LoggedOperation(self._bus, timeout, RESTART_TIMEOUT_SECONDS)
        with marking_errors_may_have_run():
            number = await node_number(operation, str(node))
            return await restart_by_request(operation, number, force=let_force_accept(if_safe, force) is False)

    async def undefine(
        self, node: str | int, *, if_safe: bool = True, yes: bool = False, timeout: float | None = None
    ) -> UndefinedNode:
        """Remove a node from the cluster and erase its data for this cluster. Raises Refused unless `yes` is set."""
        require_booleans(if_safe=if_safe, yes=yes)
        async with operating(self._bus, timeout, TIMEOUT_SECONDS) as operation:
            if not yes:
                details = await operation.dcm().node_show(number=await node_number(operation, str(node)))
                raise refuse_unconfirmed(f"Remove node {details.name} from the cluster and erase its local data?")
            return await undefine_node(operation, str(node), if_safe=if_safe)


def _check_if_safe(if_safe: object) -> None:
    if if_safe is not None:
        require_booleans(if_safe=if_safe)
