"""The `ocf` controller, which runs unmodified OCF resource agents.

Each agent's `meta-data` becomes a class, and each configured entry a resource. An entry with a missing agent or wrong
parameters is a failed resource and does not affect the others. The code that runs agents is imported on demand.
"""

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from covey.config.loading.findings import Problem
from covey.config.secrets.secret_text import has_credential
from covey.controllers.api.base import Controller, Found, Resource, Retry

from .options import OcfOptions

if TYPE_CHECKING:
    from .instance import Instance
    from .metadata import Agent


class Ocf(Controller):
    """OCF resource agents as resources."""

    options: OcfOptions
    _define_hint = "list the resource under `controllers.ocf.options.agents`"

    def __init__(self) -> None:
        self._instances: dict[str, Instance] = {}
        self._agents_by_class: dict[str, Agent] = {}
        """The meta-data behind each class. Classes cannot change while the controller runs."""
        self._discovered = False

    def describe(self) -> Mapping[str, Any]:
        """Return a class for each agent. The class of an unusable agent has no parameters."""
        if not self.options.agents:
            return {}
        from .agents import load_agents
        from .instance import Instance

        agents = load_agents(self.options, self.node)
        sensitive: dict[str, set[str]] = {}
        for name, entry in self.options.agents.items():
            agent = agents[entry.agent]
            self._instances[name] = Instance(name, agent, self.options, self.node)
            secret = [
                name for name, value in entry.parameters.items() if not isinstance(value, str) or has_credential(value)
            ]
            sensitive.setdefault(agent.class_name, set()).update(entry.sensitive, secret)
            if not agent.unusable or agent.class_name not in self._agents_by_class:
                self._agents_by_class[agent.class_name] = agent
        return {name: agent.describe_class(sensitive[name]) for name, agent in self._agents_by_class.items()}

    def discover(self) -> Iterator[Found]:
        """Yield one resource for each entry of `agents`."""
        if self._discovered:
            self._retry_unusable()
        self._discovered = True
        for name, instance in self._instances.items():
            agent = self._agents_by_class[instance.agent.class_name]
            instance.read_parameter_files()
            values = agent.attributes(instance.parameters)
            actions = {action: instance.deadline(action) for action in agent.actions}
            found = Found(agent.class_name, key={"Name": name}, **values)
            yield found.with_deadlines(read=actions["Monitor"], actions=actions)

    def read(self, resource: Resource) -> dict[str, Any]:
        """Run the agent's monitor action. During another action the state is unknown, which is not a failed read."""
        try:
            return self._instances[resource.key["Name"]].monitor(resource, wait_for_action=False)
        except Retry as error:
            return {"State": None, "ExitCode": None, "Degraded": None, "Reason": error.message}

    def run(self, resource: Resource, action: str, arguments: dict[str, Any]) -> dict[str, Any]:
        """Run an agent action. Raises Failed with the agent's reason."""
        instance = self._instances[resource.key["Name"]]
        if action == "Monitor":
            return instance.monitor(resource, wait_for_action=True)
        instance.act(resource, action)
        return {}

    def option_problems(self) -> Iterator[Problem]:
        """After `describe`, compare the options with the agents' meta-data. Paths start at the options."""
        from .parameter_checks import check_parameters

        for name, instance in self._instances.items():
            for problem in check_parameters(instance.options, instance.agent):
                yield problem._replace(path=("agents", name, *problem.path))
            for parameter, reason in instance.read_parameter_files().items():
                path = ("agents", name, "parameters", parameter)
                yield Problem(path, "bad_value", reason, f"{name} fails until that is corrected", "warning")

    def configured_keys(self) -> dict[str, list[dict[str, Any]]]:
        """After `describe`, return the keys of each class's resources."""
        keys: dict[str, list[dict[str, Any]]] = {}
        for name, instance in self._instances.items():
            keys.setdefault(instance.agent.class_name, []).append({"Name": name})
        return keys

    def _retry_unusable(self) -> None:
        """Let the resources of an agent recover once it is installed or responds."""
        instances = self._instances.values()
        if any(instance.agent.unusable for instance in instances):
            from .agents import load_agents

            known = {instance.options.agent: instance.agent for instance in instances if not instance.agent.unusable}
            agents = load_agents(self.options, self.node, known)
            for instance in instances:
                instance.agent = agents[instance.options.agent]
