"""Adds declared resources to the Resource Manager."""

from covey.components.resources.host import Classes, ResourcesHost
from covey.components.resources.messages import ChangeRequest
from covey.plugins.management import hookimpl

from .apply.section import DeclarationSection
from .handlers import DeclaredHandlers
from .model.declaration import SECTION
from .node.enforcement import Enforcement
from .store.content_store import ContentStore


@hookimpl
def extend_resources(host: ResourcesHost) -> None:
    """Serve the section `resources`, and enforce it on this node and as an actor."""
    bus, variants = host.context.bus, host.cluster.variants
    contents = ContentStore(bus)
    declared = Enforcement(host, contents)
    section = DeclarationSection(bus, variants, contents, declared.own.rollouts)
    handlers = DeclaredHandlers(bus, host.cluster, host.runner, declared, contents, section)

    async def find_misfits(classes: Classes) -> list[str]:
        return [message for cls in sorted(classes) for message in declared.own.find_misfits(cls, classes[cls])]

    async def check_declarations(change: ChangeRequest) -> None:
        from .apply.manual_deletions import check_manual_deletion

        await check_manual_deletion(host, change)

    host.handlers.append(handlers)
    host.sections[SECTION] = section
    host.tasks.append(declared.own.run)
    host.duties.prepare.append(declared.prepare_term)
    host.duties.serve.append(declared.serve_term)
    host.finding_checks.append(handlers.rollout_findings)
    host.misfit_checks.insert(0, find_misfits)  # Only the first few are shown, and these matter most.
    host.router.check_declarations = check_declarations
    host.router.note_change = lambda change, result: declared.for_class(change.cls).note_manual_change(change, result)
    host.enforced_labels = lambda: declared.own.mirror.enforced_labels
    host.list_declared = lambda of_class, known: declared.for_class(of_class.name).view.listing(of_class, known)
