"""Issues, lists and cancels this node's join tokens, which are stored in `clusters.json`."""

import secrets
import time

import msgspec
from covey.bus.text.timestamps import format_time
from covey.components.dcm.definitions import Clusters, IssuedToken
from covey.components.dcm.join_token import ID_BYTES, SECRET_BYTES, Token, mark_used, rejection_reason
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.settings import MAX_STORED_TOKENS, MAX_VALID_TOKENS, TOKEN_LIFETIME_SECONDS
from covey.components.interfaces.nodes import TokenStatus
from covey.errors import Busy, UsageError


class TokenIssuer:
    """This node's join tokens."""

    def __init__(self, local_node: LocalNode) -> None:
        self._local_node = local_node

    async def issue(self, lifetime: float) -> Token:
        """Issue and persist a token that is valid for `lifetime` seconds."""
        self._local_node.refuse_if_standalone("it joins no other cluster")
        minimum, _, maximum = TOKEN_LIFETIME_SECONDS
        if not minimum <= lifetime <= maximum:
            raise UsageError(f"invalid join token lifetime: {lifetime:g} s", "use 1m to 7d; the default is 1h")
        now = time.time()
        token = Token(
            secrets.token_hex(ID_BYTES), secrets.token_bytes(SECRET_BYTES), self._local_node.key, int(now + lifetime)
        )
        issued = IssuedToken(token.secret, token.key, now, float(token.expires))

        def add_token(clusters: Clusters) -> Clusters:
            tokens = _evict_oldest(clusters.tokens, now)
            usable = [
                token_id for token_id in tokens if rejection_reason(tokens, token_id, now, self._local_node.key) is None
            ]
            if len(usable) >= MAX_VALID_TOKENS:
                raise Busy(
                    f"this node already has {len(usable)} unused join tokens",
                    "use one, wait until they expire, or run `covey node prepare --cancel`",
                )
            return msgspec.structs.replace(clusters, tokens={**tokens, token.id: issued})

        await self._local_node.update_clusters(add_token)
        return token

    async def cancel(self) -> list[str]:
        """Cancel all unused tokens and return their ids."""
        cancelled_ids: list[str] = []

        def cancel_unused(clusters: Clusters) -> Clusters:
            spent = {
                token: mark_used(issued, cancelled=True) for token, issued in clusters.tokens.items() if not issued.used
            }
            cancelled_ids[:] = spent
            return msgspec.structs.replace(clusters, tokens={**clusters.tokens, **spent})

        await self._local_node.update_clusters(cancel_unused)
        return cancelled_ids

    def describe_all(self) -> list[TokenStatus]:
        """Return the tokens that are remembered, without their secrets."""
        tokens, now = self._local_node.clusters.tokens, time.time()
        # A define consumes its token only when it commits; until then it merely holds it.
        reserved = {pending.token for pending in self._local_node.clusters.pending.values()}
        rows = []
        for token, issued in sorted(tokens.items(), key=lambda item: item[1].issued_at):
            state: str = rejection_reason(tokens, token, now, self._local_node.key) or (
                "in use" if token in reserved else "unused"
            )
            rows.append(
                TokenStatus(
                    token, state, format_time(issued.issued_at, "seconds"), format_time(issued.expires, "seconds")
                )
            )
        return rows


def _evict_oldest(tokens: dict[str, IssuedToken], now: float) -> dict[str, IssuedToken]:
    """Drop the oldest used or expired tokens, leaving space for one more."""
    unusable = sorted(
        (issued.issued_at, token) for token, issued in tokens.items() if issued.used or issued.expires <= now
    )
    evicted = {token for _, token in unusable[: max(0, len(tokens) - MAX_STORED_TOKENS + 1)]}
    return {token: issued for token, issued in tokens.items() if token not in evicted}
