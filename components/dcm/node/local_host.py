"""What this node knows about its host: the host's id, and the addresses at which it listens."""

from collections.abc import Callable
from pathlib import Path

from covey.components.dcm.definitions import Replica
from covey.components.dcm.identity.sources import read_original_id
from covey.components.system.host_addresses import scan_addresses
from covey.config.adapter_selection import STANDALONE_SELECTION, Selection
from covey.config.host_port import endpoint
from covey.errors import CoveyError
from covey.plugins.hookspecs import IdentitySource

from .local_settings import LocalSettings


class LocalHost:
    """The host's id and addresses, as they were last read."""

    def __init__(self, settings: LocalSettings, state_dir: Path, sources: dict[str, IdentitySource]) -> None:
        self.sources = sources
        self.original_id: str | None = None
        self.original_id_problem = ""
        self._settings = settings
        self._node_section = settings.config.node
        self._state_dir = state_dir
        self.selection = self.scan_adapters(None)
        """What `node.adapters` matches on this host; `AdapterMonitor` keeps it up to date."""
        self.on_new_selection: Callable[[], None] = lambda: None

    def read_original_id(self) -> str | None:
        """Read this host's id from its identity source; return None on failure. Blocks."""
        setting = self._node_section.identity
        if not isinstance(setting, (str, dict)):
            setting = setting.source if setting.value is None else {setting.source: setting.value}
        try:
            self.original_id = read_original_id(setting, self._state_dir, self.sources)
            self.original_id_problem = ""
        except CoveyError as error:
            self.original_id, self.original_id_problem = None, str(error)
        return self.original_id

    def scan_adapters(self, replica: Replica | None) -> Selection:
        """Look up what `node.adapters` matches on this host now. Blocks."""
        # The other nodes of a cluster that has grown must still reach this one if its file is reverted.
        has_peers = replica is not None and len(replica.nodes.nodes) > 1
        if self._settings.config.needs_no_address and not has_peers:
            return STANDALONE_SELECTION
        return scan_addresses(self._node_section.adapters, replica.node.hosts() if replica else ())

    def addresses(self) -> tuple[str, ...]:
        """Return this node's addresses as ADDRESS/PREFIX, including configured ones that are absent now."""
        return self.selection.declared

    def endpoints(self) -> list[str]:
        """Return `HOST:PORT` of each address at which this host listens for peers."""
        return [endpoint(address, int(self._node_section.port)) for address in self.selection.present]
