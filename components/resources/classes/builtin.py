"""Read the built-in controllers' classes without importing them, for boot step 19. Uses blocking file I/O."""

import logging
from collections.abc import Mapping
from typing import Any

from covey.controllers.api.base import GROUP
from covey.controllers.runtime.options import has_work
from covey.controllers.schema.catalog import Catalog, Versions
from covey.controllers.schema.description import description_files, load_builtin_description
from covey.errors import CoveyError
from covey.plugins.discovery import Candidate, find_plugins

log = logging.getLogger(__name__)


def builtin_class_versions(settings: Mapping[str, Any]) -> Versions:
    """Return the classes of the enabled built-in controllers."""
    catalog = Catalog()
    for candidate in _enabled_builtin_controllers(settings):
        for path in description_files(candidate.value.partition(":")[0]):
            try:
                catalog.add(candidate.name, load_builtin_description(path).classes)
            except CoveyError as error:
                log.warning("%s: %s", path, error)
    return catalog.versions()


def builtin_controller_names(settings: Mapping[str, Any]) -> list[str]:
    """Return the sorted names of the enabled built-in controllers."""
    return sorted(candidate.name for candidate in _enabled_builtin_controllers(settings))


def _enabled_builtin_controllers(settings: Mapping[str, Any]) -> list[Candidate]:
    options = settings.get("controllers") or {}
    return [
        candidate
        for candidate in find_plugins()
        if candidate.group == GROUP
        and candidate.is_built_in
        and not (candidate.problem or candidate.shadowed)
        and (options.get(candidate.name) or {}).get("enabled", True)
        and has_work(candidate, options)
    ]
