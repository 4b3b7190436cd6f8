"""The checks that the installed libraries meet the requirements of covey and of its plugins."""

from collections.abc import Iterable

from covey.components.dcm.plugins.requirements import describe_unmet_requirements, find_own_unmet_requirements
from covey.components.interfaces.health import Finding
from covey.plugins.discovery import Candidate

OWN_HINT = "install a version that fits into covey's environment before the node restarts"
PLUGIN_HINT = "install a version that fits, or ship the plugin as a `Plugin`, which has its own libraries"


def check_own_requirements(node: int | None, node_name: str) -> list[Finding]:
    """Return an error for each unmet requirement of covey. Blocks."""
    return [
        Finding("doctor.requirement", "error", node, f"covey may not start again on {node_name}: {unmet}", OWN_HINT)
        for unmet in find_own_unmet_requirements()
    ]


def check_requirements(plugins: Iterable[Candidate], node: int | None, node_name: str) -> tuple[Finding, ...]:
    """Return the findings about covey and these plugins. Blocks."""
    warnings = [
        Finding("doctor.requirement", "warning", node, f"on {node_name}, {sentence}", PLUGIN_HINT)
        for sentence in describe_unmet_requirements(plugins)
    ]
    return (*check_own_requirements(node, node_name), *warnings)
