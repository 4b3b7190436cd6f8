"""The `certs` controller."""

import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import covey
from pydantic import BaseModel, field_validator

from .certs_types import (
    CertificateCheckServedEndpointsValue,
    CertificateCheckServedResult,
    CertificateFound,
    CertificateReading,
    CertificateResource,
    CertificateState,
)
from .endpoints import address, served_fingerprint
from .files import load, scan
from .watcher import Watcher

RETRY = 1.0
"""Seconds between two rounds of CheckServed."""


class CertificateOptions(BaseModel, extra="forbid"):
    """Options from the node file."""

    folders: list[Path] = []

    @field_validator("folders")
    @classmethod
    def _absolute(cls, folders: list[Path]) -> list[Path]:
        for folder in folders:
            if not folder.is_absolute():
                raise ValueError(f"{folder} is not an absolute path")
        return folders


class Certificates(covey.Controller):
    """The certificates in the configured folders."""

    description = "certs.yaml"
    options: CertificateOptions

    def __init__(self) -> None:
        self._watcher: Watcher | None = None

    @covey.setup
    def start_watching(self, reporter: covey.Reporter) -> None:
        """Watch the folders. If this fails, covey retries it."""
        self._check_folders()
        if self.options.folders:
            self._watcher = Watcher(self.options.folders, reporter)

    @covey.teardown
    def stop_watching(self) -> None:
        """Stop the watcher's thread."""
        if self._watcher is not None:
            self._watcher.stop()

    def discover(self) -> Iterator[covey.Found]:
        """Yield one resource per certificate file."""
        if not self.options.folders:
            raise covey.Unsupported("no folders are configured", "set controllers.certs.options.folders")
        self._check_folders()
        for path, attributes in scan(self.options.folders).items():
            yield CertificateResource.found(key={"Path": str(path)}, **attributes)

    def read(self, resource: covey.Resource) -> CertificateReading:
        """Compare the validity period with covey's clock, which tests can move."""
        certificate, now = self._load(resource), covey.now()
        remaining = certificate["NotAfter"] - now
        state: CertificateState = "valid"
        if remaining < timedelta(0):
            state = "expired"
        elif now < certificate["NotBefore"]:
            state = "future"
        elif remaining < CertificateResource.of(resource).attributes["RenewBefore"]:
            state = "due"
        return {"State": state, "Remaining": remaining}

    def set(self, resource: covey.Resource, values: dict[str, Any]) -> None:
        """Accept RenewBefore and Labels. covey has validated them, and stores them."""

    @covey.action("Certificate", "CheckServed")
    def check_served(
        self, resource: covey.Resource, *, Endpoints: list[str], Wait: timedelta
    ) -> CertificateCheckServedResult:
        """Connect to each endpoint until it presents this certificate, or `Wait` is over."""
        wanted = self._load(resource)["Fingerprint"]
        waiting = {endpoint: address(endpoint) for endpoint in Endpoints}
        total, until = len(waiting), time.monotonic() + Wait.total_seconds()
        seen: dict[str, CertificateCheckServedEndpointsValue] = {}
        while True:
            for endpoint, server in list(waiting.items()):
                if covey.cancelled():
                    break
                served = served_fingerprint(server)
                seen[endpoint] = "current" if served == wanted else "different" if served else "unreachable"
                if served == wanted:
                    del waiting[endpoint]
                covey.progress(f"{endpoint}: {seen[endpoint]}", 1 - len(waiting) / total)
            if not waiting or time.monotonic() >= until or covey.cancelled(wait=RETRY):
                return {"Endpoints": seen}

    def _check_folders(self) -> None:
        """Fail rather than report the certificates of an unreadable folder as gone."""
        for folder in self.options.folders:
            try:
                next(folder.iterdir(), None)
            except OSError as error:
                raise covey.Failed(f"cannot list {folder}: {error.strerror}", "check the option 'folders'") from None

    def _load(self, resource: covey.Resource) -> CertificateFound:
        path = Path(CertificateResource.of(resource).key["Path"])
        certificate = load(path) if path.parent in self.options.folders else None
        if certificate is None:
            raise covey.Gone(f"there is no certificate in {path}")
        return certificate
