"""Report certificates as soon as their files change."""

import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

import covey
import watchfiles

from .certs_types import CertificateFound, CertificateResource
from .files import scan


class Watcher:
    """Watches folders on its own thread, from construction until `stop`. Raises OSError if it cannot."""

    def __init__(self, folders: Sequence[Path], reporter: covey.Reporter) -> None:
        self._folders = folders
        self._reporter = reporter
        self._stopping = threading.Event()
        batches = watchfiles.watch(
            *folders,
            watch_filter=None,
            recursive=False,
            stop_event=self._stopping,
            rust_timeout=200,
            yield_on_timeout=True,
        )
        next(batches)  # the watch starts with the first batch, so no change after this line is missed
        self._thread = threading.Thread(target=self._follow, args=(batches, scan(folders)), daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """End the thread and wait for it."""
        self._stopping.set()
        self._thread.join()

    def _follow(self, batches: Iterator[object], known: dict[Path, CertificateFound]) -> None:
        """Rescan after any change, because replacing one symbolic link can change several certificates."""
        for _ in filter(None, batches):
            current = scan(self._folders)
            for path, attributes in current.items():
                if attributes != known.get(path):
                    self._reporter.found(CertificateResource.found(key={"Path": str(path)}, **attributes))
                    self._reporter.changed("Certificate", {"Path": str(path)})  # read State and Remaining now
            for path in known.keys() - current.keys():
                self._reporter.gone("Certificate", {"Path": str(path)})
            known = current
