"""The steps and the promises, by part of the product. A new feature extends an area or adds one to `AREAS`."""

from .alerts import Alerts
from .applications import Applications
from .calls import Calls
from .commands import Commands
from .declared import Declared
from .edits import Edits
from .events import Events
from .faults import Faults
from .keys import Keys
from .locks import Locks
from .nodes import Nodes
from .procedures import Procedures
from .services import Services

AREAS = (
    Faults,
    Nodes,
    Commands,
    Procedures,
    Alerts,
    Edits,
    Services,
    Declared,
    Keys,
    Events,
    Calls,
    Locks,
    Applications,
)
"""In the order in which they are set up and repaired."""
