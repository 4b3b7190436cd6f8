"""Adds the cluster file to the DCM."""

from functools import partial

from covey.components.daemon.dcm_service import DcmHost
from covey.components.management.declared.node.reporting.missing_packages import fetch_missing_packages
from covey.plugins.management import hookimpl

from .application_section import ApplicationPlanner
from .apply import ClusterFileHandlers
from .controller_section import ControllerPlanner
from .controller_settings import ControllerSettingsHandlers
from .drift.handlers import DriftHandlers
from .drift.local_report import LocalReporter
from .history.contents import ContentCollector
from .history.handlers import HistoryHandlers
from .history.recorder import SettingsHistory
from .hold import HoldHandlers
from .network_sections import NetworkSections
from .planners import SectionPlanners
from .shipping.stage import Shipping
from .shipping.trials import PackageTrialHandlers


@hookimpl
def extend_dcm(host: DcmHost) -> None:
    """Serve applies, the history, drift and the hold, and keep the controllers on the cluster's settings."""
    rpc, local_node, daemon, plugins = host.rpc, host.rpc.local_node, host.rpc.daemon, host.plugins
    settings = ControllerSettingsHandlers(rpc, plugins, host.reload)
    controllers = ControllerPlanner(local_node, plugins, settings)
    networks = NetworkSections(local_node, host.watcher, host.networks.services)
    applications = ApplicationPlanner(local_node, plugins, host.watcher)
    planners = SectionPlanners(rpc, host.components, controllers, networks, applications)
    history = SettingsHistory(local_node, planners.read_settings)
    collector = ContentCollector(local_node, history)
    files = ClusterFileHandlers(rpc, planners, history, collector, Shipping(local_node, controllers))
    drift = DriftHandlers(local_node, LocalReporter(local_node, host.enrolment, plugins), host.status.other_clusters)
    host.handlers += [applications, settings, files, drift, PackageTrialHandlers(local_node)]
    host.handlers += [HoldHandlers(rpc, files, history), HistoryHandlers(rpc, history)]
    host.tasks += [partial(history.run, daemon), partial(collector.run, daemon), settings.follow_cluster]
    host.networks.commit = history.commit
    host.readiness.pending_settings = settings.pending_reason
    host.readiness.missing_packages = partial(fetch_missing_packages, local_node.bus)
