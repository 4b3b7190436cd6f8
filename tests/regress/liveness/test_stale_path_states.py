"""In clusters of more than eleven nodes, a path between former neighbours must not be reported as down."""

from covey.components.liveness.failure_detector import FailureDetector
from covey.components.liveness.path_states import LastContact
from covey.components.liveness.settings import Settings

NET = "10.1.0.0/16"


def test_a_former_observer_is_left_out_of_the_path_report() -> None:
    settings = Settings()
    detector, last_contact = FailureDetector(settings), LastContact(settings)
    detector.set_observed([(2, NET, "b2")], 0.0)
    for number in (2, 3):
        last_contact.record(number, NET, 0.0)
    nodes = {2: "10.1.0.2", 3: "10.1.0.3"}
    assert [observation.number for observation in last_contact.report(detector, {NET: nodes}, 1.0)] == [2, 3]
    (remaining,) = last_contact.report(detector, {NET: nodes}, 60.0)
    assert (remaining.number, remaining.heard) == (2, False), "node 2 is still observed, and silent"
