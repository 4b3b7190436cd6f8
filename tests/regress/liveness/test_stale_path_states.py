"""In clusters of more than eleven, paths between nodes that had been neighbours in an earlier view were called down.

A node said that it does not hear them any more, which is true, and nobody expects it to.
"""

from __future__ import annotations

from covey.components.liveness.failure_detector import Peers
from covey.components.liveness.path_states import LastContact
from covey.components.liveness.settings import Settings

NET = "10.1.0.0/16"


def test_who_is_no_neighbour_any_more_is_not_spoken_of() -> None:
    settings = Settings()
    peers, heard = Peers(settings), LastContact(settings)
    peers.follow([(2, NET, "b2")], 0.0)
    for number in (2, 3):
        heard.note(number, NET, 0.0)
    nodes = {2: "10.1.0.2", 3: "10.1.0.3"}
    assert [sight.number for sight in heard.report(peers, {NET: nodes}.get, 1.0)] == [2, 3]
    (left,) = heard.report(peers, {NET: nodes}.get, 60.0)
    assert (left.number, left.heard) == (2, False), "this one is observed, and silent"
