"""Authorize handshakes and messages on the peer and join ports in curve mode, and report refusals.

Every message is checked, because a key can be revoked after its handshake. Until the broker is first configured it
knows no keys, and tells peers to retry.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from functools import partial

from covey.bus.messages import NodeInfo, Peer
from covey.bus.transport.keys import Keys
from covey.bus.transport.trust import Refusal, Refusals, Trust

from .inbound import AccessPolicy
from .join_filter import JoinFilter


class Authorizer:
    """Admits cluster nodes, and any key on the join port. Refusals count as `refused_REASON`."""

    def __init__(
        self,
        keys: Keys,
        topics: Collection[str],
        counters: Counter[str],
        on_refusal: Callable[[Refusal], None],
    ) -> None:
        self.keys = keys
        self.trust = Trust()
        self.join_filter = JoinFilter(topics)
        self._refusals = Refusals(counters)
        self._on_refusal = on_refusal
        self._configured = False
        self.handshakes = 0
        self._loop = asyncio.get_running_loop()
        self.peer_policy = AccessPolicy(
            keys, partial(self._check_handshake, self._check_peer_handshake), self.record_refusal, self._is_peer_refused
        )
        """The peer port's policy: cluster nodes only."""
        self.join_policy = AccessPolicy(
            keys, partial(self._check_handshake, self._check_join_handshake), self.record_refusal
        )
        """The join port's policy: any key."""

    def configure(self, node: NodeInfo, peers: Mapping[int, Peer]) -> frozenset[tuple[str, int]]:
        """Set the trusted keys and return the revoked (key, node) pairs.

        The node's own key is trusted too, so that a clone on another host can be queried.
        """
        self._configured = True
        own_key = {node.number: self.keys.public} if node.number else {}
        return self.trust.set_keys({number: peer.key for number, peer in peers.items()} | own_key)

    # --- messages -----------------------------------------------------------------------------------------------

    def check_refused(self, key: str, number: int | None, address: str) -> bool:
        """Whether this key may not send as that node. A refusal is counted."""
        if self.trust.is_trusted_for(key, number):
            return False
        self.record_refusal(self.trust.refusal_reason(key, number), address, key)
        return True

    def record_refusal(self, reason: str, address: str = "", key: str = "") -> None:
        """Count a refusal, and report it subject to rate limiting."""
        for refusal in self._refusals.record(self._loop.time(), reason, address, key):
            self._on_refusal(refusal)

    def sweep(self) -> None:
        """Report the refusals that rate limiting has delayed. Call this about once a second."""
        for refusal in self._refusals.due(self._loop.time()):
            self._on_refusal(refusal)

    def _is_peer_refused(self, key: str, address: str) -> bool:
        return not self.trust.is_trusted(key) and self.check_refused(key, None, address)

    # --- handshakes ---------------------------------------------------------------------------------------------

    def _check_handshake(self, check: Callable[[str, str], str], key: str, address: str) -> str:
        self.handshakes += 1
        try:
            return check(key, address)
        except Exception as error:
            self._loop.call_exception_handler({"message": "failed to authorize a handshake", "exception": error})
            return "error"

    def _check_peer_handshake(self, key: str, address: str) -> str:
        return self.trust.refusal_reason(key) if self._configured else "not_ready"

    def _check_join_handshake(self, key: str, address: str) -> str:
        return self.join_filter.check_handshake(self._loop.time(), address)
