"""Adds `covey doctor`, the logs and the support report to the DCM."""

from covey.components.daemon.dcm_service import DcmHost
from covey.components.management.cluster_file.drift.handlers import DriftHandlers
from covey.plugins.management import hookimpl

from .doctor.handlers import DoctorHandlers
from .support.handlers import LogHandlers


@hookimpl
def extend_dcm(host: DcmHost) -> None:
    """Serve the diagnostics. The doctor also reports the drift, whose handlers are registered before."""
    (drift,) = (each for each in host.handlers if isinstance(each, DriftHandlers))
    host.handlers += [DoctorHandlers(host, drift), LogHandlers(host.rpc.local_node)]
