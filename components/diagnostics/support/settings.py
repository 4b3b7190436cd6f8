"""The settings that a support bundle shows. Of any other, it shows only the name.

A path has one pattern per key or list index, and covers everything below it. A new setting is withheld until it is
listed here or, for a plugin component, in its `public_settings`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from ....config.known_secrets import REDACTED
from ...interfaces.cluster_file import Contributions
from .redactor import Redactor

Path = tuple[str, ...]


def _paths(text: str) -> tuple[Path, ...]:
    """Parse paths such as `a.*.b,c`, which stands for `a.*.b` and `a.*.c`."""
    split = (word.split(".") for word in text.split())
    return tuple((*keys[:-1], last) for keys in split for last in keys[-1].split(","))


_CONTROLLERS = "controllers.*.poll,discover,memory controllers.ocf.options.agents.*.agent,sensitive,check_level"

NODE_FILE = _paths(f"""
    node.name,state_dir,adapters,port node.identity.source
    security.mode,roles security.key.file
    cluster.name,servers cluster.secret.file
    registry.engine,endpoints,prefix,tls,user registry.password.file
    isolation liveness {_CONTROLLERS}
""")

_CORE_SECTIONS = _paths(f"""
    covey networks subnets conditions {_CONTROLLERS}
    resources.*.class,nodes,drift applications.*.users,keys,locks,services,calls,topics
    responses.*.event,log,on,days,hours,deadline,summary,repeat,retry_for,built_in_conditions responses.*.command.0
    responses.*.webhook.content_type,escape,format,ca_file responses.*.webhook.url.file
    responses.*.webhook.routing_key.file
""")


def cluster_file_paths(components: Iterable[Contributions]) -> tuple[Path, ...]:
    """Return the settings of the cluster file that are shown."""
    return _CORE_SECTIONS + _paths(" ".join(path for each in components for path in each.public_settings))


def redact_settings(value: Any, shown: Sequence[Path], redactor: Redactor, path: Path = ()) -> Any:
    """Return settings with a placeholder for each value that is not `shown`, and pass those values to `redactor`."""
    if value is None or isinstance(value, bool) or any(_covers(pattern, path) for pattern in shown):
        return value
    if isinstance(value, Mapping):
        return {name: redact_settings(item, shown, redactor, (*path, str(name))) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [redact_settings(item, shown, redactor, (*path, str(index))) for index, item in enumerate(value)]
    redactor.withhold(value)
    return REDACTED


def _covers(pattern: Path, path: Path) -> bool:
    return len(pattern) <= len(path) and all(wanted in ("*", key) for wanted, key in zip(pattern, path, strict=False))
