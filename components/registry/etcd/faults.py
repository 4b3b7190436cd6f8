"""Why a registry server cannot use etcd, and what the operator should do about it. Pure: no I/O."""

from typing import Literal

from covey.components.interfaces.registry import EtcdProblem
from covey.errors import CoveyError, DiskFull, NoQuorum

Kind = Literal["unreachable", "credentials", "no_space", "rolled_back", "missing", "obsolete", "unconfigured"]

HINTS: dict[Kind, str] = {
    "unreachable": "check `etcdctl endpoint health` and `registry.endpoints`; the registry resumes automatically",
    "credentials": "renew the certificate, or correct the password or the user's role; no restart is needed",
    "no_space": "run `etcdctl compact`, `etcdctl defrag` and `etcdctl alarm disarm`; writes resume automatically",
    "rolled_back": "restore newer data, or continue from the older data with `covey registry accept-rollback`",
    "missing": "check `registry.endpoints` and `registry.prefix`, or restore an etcd snapshot or a covey backup",
    "obsolete": "this node stops serving the old data once it has read the new server list",
    "unconfigured": "give this node the same `registry` section as the other servers, and the etcd client library",
}


class Fault(Exception):
    """A condition that keeps this server from using etcd."""

    def __init__(self, kind: Kind, message: str) -> None:
        super().__init__(message)
        self.kind: Kind = kind
        self.message = message

    def to_error(self) -> CoveyError:
        """Return the error for a request that this fault prevents."""
        error_type = DiskFull if self.kind == "no_space" else NoQuorum
        return error_type(self.message, HINTS[self.kind], etcd=self.kind)

    def to_problem(self) -> EtcdProblem:
        """Return the fault as `registry status` reports it."""
        return EtcdProblem(self.kind, self.message, HINTS[self.kind])
