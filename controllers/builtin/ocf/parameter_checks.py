"""Compare the configuration of an OCF resource with its agent's meta-data. Messages never quote a value."""

from collections.abc import Iterator

from covey.config.hints.suggestions import closest_match
from covey.config.loading.findings import Problem, quoted

from .metadata import Agent, Parameter, convert_parameter
from .options import AgentOptions

META_PREFIX = "CRM_meta_"
"""The prefix of Pacemaker's meta attributes, which agents read but do not declare."""


def check_parameters(options: AgentOptions, agent: Agent) -> Iterator[Problem]:
    """Yield the problems, with paths relative to the resource. An error makes the resource fail."""
    if agent.unusable:
        yield Problem(("agent",), "bad_value", f"{options.agent}: {agent.unusable}")
        return
    for name, value in options.parameters.items():
        path = ("parameters", name)
        if name not in agent.parameters and not name.startswith(META_PREFIX):
            yield _unknown_parameter(path, name, options, agent)._replace(at_key=True)
        elif not isinstance(value, str):
            continue
        elif "\0" in value:
            yield Problem(path, "bad_value", f"the parameter {quoted(name)} contains U+0000")
        elif name in agent.parameters and value and (expected := _expected_type(agent.parameters[name], value)):
            text = f"{options.agent} declares the parameter {quoted(name)} as {expected}"
            yield Problem(path, "bad_value", text, "it is passed to the agent as written", "warning")
    for position, name in enumerate(options.sensitive):
        if name not in agent.parameters:
            yield _unknown_parameter(("sensitive", position), name, options, agent)
    given = {name for name, value in options.parameters.items() if value}
    given |= {new for name in given & agent.parameters.keys() for new in agent.parameters[name].replaced_with}
    if missing := [name for name, parameter in agent.parameters.items() if parameter.must_be_set and name not in given]:
        text = f"{options.agent} needs the parameter{'s' * (len(missing) > 1)} {', '.join(map(quoted, missing))}"
        yield Problem(("agent",), "missing", text, f"write {missing[0]}: … under 'parameters'")


def _unknown_parameter(path: tuple[str | int, ...], name: str, options: AgentOptions, agent: Agent) -> Problem:
    match = closest_match(name, agent.parameters)
    hint = f"did you mean {quoted(match)}?" if match else f"allowed: {', '.join(agent.parameters) or 'none'}"
    return Problem(path, "unknown_key", f"{options.agent} has no parameter {quoted(name)}", hint)


def _expected_type(parameter: Parameter, value: str) -> str:
    """Describe the declared type if the value does not have it. Many agents accept more than they declare."""
    if parameter.choices and value not in parameter.choices:
        return f"one of {', '.join(parameter.choices)}"
    if convert_parameter(value, parameter.type) is None:
        return "a boolean" if parameter.type == "bool" else "an integer"
    return ""
