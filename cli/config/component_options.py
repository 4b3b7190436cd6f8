"""Validates the options of plugin components for `covey config check`, by importing their models."""

import sys
from collections.abc import Mapping
from contextlib import redirect_stdout
from functools import partial
from typing import Any

from covey.bus.threads import run_on_daemon_thread
from covey.cli.core.output import print_note
from covey.components.dcm.plugins.loading import load_options_model, read_declaration
from covey.components.dcm.settings import INSPECT_TIMEOUT_SECONDS
from covey.config.loading.findings import Finding
from covey.config.node import check_node
from covey.errors import PluginError
from covey.plugins.tracebacks import format_error


def findings_in_components(file: str, config: Any, installed: Mapping[str, Any]) -> list[Finding]:
    """Check a node file with the options models of its enabled components."""
    models = dict(installed["components"])
    missing = []
    shipped = installed["shipped_plugins"](config.node.state_dir)
    for name, settings in config.components.items():
        if not settings.enabled:
            continue
        if name in shipped:
            print_note(f"not checking the options of component {name}: the cluster ships it, and `covey reload` does")
            continue
        try:
            with redirect_stdout(sys.stderr):
                model = models[name] = run_on_daemon_thread(partial(_load_options_model, name), name).result(
                    INSPECT_TIMEOUT_SECONDS
                )
        except Exception as error:
            print_note(f"not checking the options of component {name}: {format_error(error)}")
            continue
        required = [key for key, field in model.model_fields.items() if field.is_required()] if model else []
        if required and not settings.options:
            message = f"the component '{name}' needs the options {', '.join(required)}"
            missing.append(Finding("config.missing", "error", file, 1, 1, message, f"add components.{name}.options"))
    return [*missing, *check_node(file, **{**installed, "components": models})]


def _load_options_model(plugin: str) -> Any:
    inspection = read_declaration(plugin)
    if inspection.problem:
        raise PluginError(inspection.problem)
    return load_options_model(inspection.declaration) if inspection.declaration else None
