"""Generates the key of a node whose file does not name one."""

from typing import Any

from covey.bus.transport.keys import make_keys
from covey.components.dcm.storage.layout import Layout
from covey.components.dcm.storage.store import Store
from covey.errors import KeyMissing


def ensure_key(config: Any) -> None:
    """Create the key at the node's first start; raise KeyMissing if a cluster knows the lost one. Blocks.

    The caller holds the state directory's lock.
    """
    if not config.generates_key:
        return
    file = config.security.key.file
    # A dangling link may point to a key that is only unavailable now, so it is not replaced.
    if file.exists() or file.is_symlink():
        return
    clusters = Store(Layout(config.node.state_dir)).clusters()
    if clusters.defined() or clusters.pending:
        raise KeyMissing(
            f"{file} is missing, and this node's cluster identifies it by that key",
            f"restore the file, or move {config.node.state_dir} away so that the node enrols again",
        )
    make_keys(file)
