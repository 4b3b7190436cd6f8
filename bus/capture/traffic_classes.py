"""What a broker knows of the traffic classes of topics, which `bus/routine.py` defines. Pure: no I/O.

A local provider declares the classes of its methods in its hello. Those of other nodes come with their responses.
"""

from collections.abc import Callable, Mapping

from covey.bus.routine import CHECKS, PLAIN, ROUTINE, ROUTINE_CAUSES, ROUTINE_TOPICS
from covey.bus.transport.priorities import USER_LABEL, is_for_user

MAX_TOPICS = 1000
"""Topics of programs that are remembered. The oldest is forgotten first. Components have as many again."""


class TrafficClasses:
    """The class of each topic that is not plain. It outlasts the provider, as the flight recorder's messages do.

    A stream's class is under its method's topic, without `START_SUFFIX`.
    """

    def __init__(self, is_reserved: Callable[[str], bool] = lambda topic: False) -> None:
        self.by_topic = dict.fromkeys(ROUTINE_TOPICS, ROUTINE)
        self.of_programs: dict[str, None] = {}
        """The topics in `by_topic` that are not reserved for components, oldest first."""
        self._is_reserved = is_reserved

    def of(self, topic: str) -> str:
        """Return the class of a topic."""
        return self.by_topic.get(topic, PLAIN)

    def declare(self, services: Mapping[str, Mapping[str, str]]) -> None:
        """Replace all that is known of some services with the classes of their methods."""
        for topic in list(self.by_topic):
            if topic.rpartition(".")[0] in services and topic not in ROUTINE_TOPICS:
                self._forget(topic)
        for service, methods in services.items():
            for method, traffic_class in methods.items():
                self.learn(f"{service}.{method}", traffic_class)

    def learn(self, topic: str, traffic_class: str) -> None:
        """Note the class that a provider has given one of its methods."""
        if traffic_class not in ROUTINE_CAUSES or topic in ROUTINE_TOPICS or self.of(topic) == traffic_class:
            return
        if not self._is_reserved(topic):
            self.of_programs[topic] = None
            if len(self.of_programs) > MAX_TOPICS:
                self._forget(next(iter(self.of_programs)))
        elif len(self.by_topic) - len(self.of_programs) >= MAX_TOPICS:
            return
        self.by_topic[topic] = traffic_class
        if is_for_user(topic + USER_LABEL):
            self.by_topic[topic + USER_LABEL] = traffic_class

    def learn_unmarked(self, topic: str) -> None:
        """Note a reply without a class. Another program may have taken the service's name, with other methods.

        It says nothing of a component, whose name nobody can take, or of a class that replies do not always have.
        """
        if topic in self.of_programs and self.by_topic[topic] != CHECKS:
            self._forget(topic)

    def _forget(self, topic: str) -> None:
        del self.by_topic[topic]
        self.of_programs.pop(topic, None)
