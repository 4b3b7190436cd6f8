"""The advice for a node whose definition has another name than its node file or its host."""

from covey.components.dcm.definitions import NodeDefinition


def is_namesake(node: NodeDefinition, name: str) -> bool:
    """Return whether a node is called `NAME-NUMBER`, as happens if it joins while another node has `name`."""
    return node.name == f"{name}-{node.number}"


def describe_name_transfer(namesake: NodeDefinition, name: str) -> str:
    """Return a hint with the commands that take `name` from the node that has it, and give it to `namesake`."""
    return (
        f"if {namesake.name} replaces {name}, run `covey node undefine {name}` "
        f"and `covey node modify {namesake.name} --name {name}`"
    )


def ignored_name_warning(configured: str, is_default: bool, defined: NodeDefinition) -> tuple[str, str] | None:
    """Return the message and the hint, if there is a reason to warn. `is_default` means that the file gives no name."""
    if is_namesake(defined, configured):
        message = f"this node is defined as '{defined.name}', because another node had the name '{configured}'"
        return message, f"{describe_name_transfer(defined, configured)}; otherwise write name: {defined.name}"
    if is_default or defined.name == configured:
        return None
    return (
        f"node.name '{configured}' has no effect until a reinstall, because this node is defined as '{defined.name}'",
        f"rename it with `covey node modify {defined.number} --name {configured}`, or write name: {defined.name}",
    )
