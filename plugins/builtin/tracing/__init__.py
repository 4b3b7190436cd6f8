"""The plugin that supplies the middleware `opentelemetry`. It uses only covey's public API.

Every daemon imports this module, so it must not import OpenTelemetry.
"""

from covey import hookimpl


@hookimpl
def covey_middleware() -> dict[str, str]:
    """Return the middleware's import path by its name, so that it is imported only when used."""
    return {"opentelemetry": f"{__name__}.middleware:OpenTelemetry"}
