"""Makes secrets that belong together take their turns together. Pure: no I/O.

A key and its certificate are often two declarations, of which one comes `after` the other. If only one had `rollout:`,
a renewal would change the other on all nodes at once, and a failed turn would leave every node with half of the pair.
"""

from collections import deque
from collections.abc import Mapping

from msgspec.structs import replace

from .declaration import Declaration, has_secret_file


def with_shared_rollouts(declarations: Mapping[str, Declaration]) -> dict[str, Declaration]:
    """Return the declarations as they are rolled out: a secret that lacks `rollout:` gets that of a linked one.

    It does not get the check, which may need a service that only the other declaration's `on_change` names.
    """
    result = dict(declarations)
    linked = _find_linked_secrets(declarations)
    sources = deque(sorted(linked))
    while sources:
        source = sources.popleft()
        policy = result[source].rollout
        if policy is None:
            continue
        for name in linked.get(source, ()):
            if result[name].rollout is None:
                result[name] = replace(result[name], rollout=replace(policy, check=()))
                sources.append(name)
    return result


def _find_linked_secrets(declarations: Mapping[str, Declaration]) -> dict[str, list[str]]:
    """Return, for each declaration, those to which it passes its `rollout:` on.

    It passes it to each declaration with secrets that it comes `after`. If both have secrets, the link also goes the
    other way.
    """
    linked: dict[str, list[str]] = {}
    for later_name, later in declarations.items():
        for earlier_name in later.after:
            earlier = declarations.get(earlier_name)
            if earlier is None or not _has_secrets(earlier):
                continue
            linked.setdefault(later_name, []).append(earlier_name)
            if _has_secrets(later):
                linked.setdefault(earlier_name, []).append(later_name)
    return linked


def _has_secrets(declaration: Declaration) -> bool:
    """Return whether a declaration takes a value from a secret file, with `{file: PATH}`, on any node."""
    return has_secret_file([declaration.values, *declaration.per_node.values()])
