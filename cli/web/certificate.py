"""The console's TLS certificate, which follows its files when they are renewed."""

import ssl
from pathlib import Path
from typing import NamedTuple

from covey.cli.core.output import print_note, print_warning
from covey.errors import InvalidFile


class _FileVersion(NamedTuple):
    inode: int
    size: int
    changed_at_ns: int


class Certificate:
    """A certificate chain and its key. A listener that uses `context` serves the last pair that could be loaded.

    Each pair gets a context of its own, because a failed load would leave the one in use with half of the new pair.
    """

    def __init__(self, chain: Path, key: Path | None) -> None:
        """Raises InvalidFile."""
        self._chain = chain
        self._key = key
        self._paths = [chain, key] if key else [chain]
        self._versions = self._read_versions()
        self._current = self._load(password=None)
        self.context = self._current
        self.context.sni_callback = self._select_context  # It is also called if the client names no server.

    def reload(self) -> None:
        """Load the files again, or warn that they are unusable."""
        self._versions = self._read_versions()
        if None in self._versions:
            path = self._paths[self._versions.index(None)]
            print_warning(f"{path} is missing or not a regular file; the previous certificate stays in use")
            return
        try:
            self._current = self._load(password="")  # A prompt for a passphrase would block the server.
        except InvalidFile as error:
            print_warning(f"{error.message}; the previous certificate stays in use")
        else:
            print_note(f"reloaded the certificate {self._chain}")

    def _select_context(self, connection: ssl.SSLObject | ssl.SSLSocket, name: str | None, context: object) -> None:
        """During a TLS handshake, reload the certificate if its files have changed, and give it to the connection."""
        if self._read_versions() != self._versions:
            self.reload()
        connection.context = self._current

    def _read_versions(self) -> list[_FileVersion | None]:
        """Return each file's inode, size and change time, which reveal a renewal. A missing file has None."""
        return [_read_version(path) for path in self._paths]

    def _load(self, password: str | None) -> ssl.SSLContext:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        try:
            context.load_cert_chain(self._chain, self._key, password)
        except OSError as error:
            files = " and ".join(map(str, self._paths))
            hint = "pass a PEM certificate with --tls-cert and its private key with --tls-key"
            raise InvalidFile(f"cannot load {files}: {error.strerror}", hint) from None
        return context


def _read_version(path: Path) -> _FileVersion | None:
    """Return None for what cannot be read again, such as a pipe."""
    try:
        status = path.stat()
        return _FileVersion(status.st_ino, status.st_size, status.st_ctime_ns) if path.is_file() else None
    except OSError:
        return None
