"""The steps and the promises, by part of the product. A new feature extends an area or adds one to `AREAS`.

A step is a method with `@step`. It describes what people do, not one known failure.
Check a promise in the area's `check`, or in `unsettled` if it need only hold in the end.
"""

from .actors import Actors
from .alerts import Alerts
from .applications import Applications
from .apps import Apps
from .calls import Calls
from .celery_tasks import CeleryTasks
from .clocks import Clocks
from .commands import Commands
from .databases import Databases
from .declared import Declared
from .edits import Edits
from .events import Events
from .failing_jobs import FailingJobs
from .faults import Faults
from .files import Files
from .floods import Floods
from .frames import Frames
from .hazards import Hazards
from .headers import Headers
from .holds import Holds
from .hung_workers import HungWorkers
from .interruptions import Interruptions
from .job_starts import JobStarts
from .keys import Keys
from .labels import Labels
from .ledgers import Ledgers
from .locks import Locks
from .logs import Logs
from .lost_owners import LostOwners
from .moves import Moves
from .newest_events import NewestEvents
from .nodes import Nodes
from .one_use_names import OneUseNames
from .outcomes import Outcomes
from .owners import Owners
from .packages import Packages
from .plans import Plans
from .private_data import PrivateData
from .procedures import Procedures
from .queue_handovers import QueueHandovers
from .queues import Queues
from .quorum import Quorum
from .read_only import ReadOnly
from .recorders import Recorders
from .removals import Removals
from .replicas import Replicas
from .rollouts import Rollouts
from .services import Services
from .short_pauses import ShortPauses
from .slow_stops import SlowStops
from .streams import Streams
from .successes import Successes
from .typed_values import TypedValues
from .waiting import Waiting
from .wrong_values import WrongValues

AREAS = (
    Faults,
    Nodes,
    Commands,
    Procedures,
    Moves,
    Holds,
    Alerts,
    Edits,
    Owners,
    Services,
    Hazards,
    Quorum,
    Interruptions,
    ShortPauses,
    LostOwners,
    Outcomes,
    Replicas,
    Labels,
    Declared,
    Packages,
    Rollouts,
    Plans,
    Removals,
    Databases,
    Successes,
    Files,
    WrongValues,
    Actors,
    Keys,
    Events,
    NewestEvents,
    Frames,
    Calls,
    Waiting,
    Headers,
    Streams,
    TypedValues,
    HungWorkers,
    Floods,
    Locks,
    OneUseNames,
    Queues,
    QueueHandovers,
    FailingJobs,
    JobStarts,
    Apps,
    Ledgers,
    CeleryTasks,
    Clocks,
    SlowStops,
    Applications,
    PrivateData,
    ReadOnly,
    Recorders,
    Logs,
)
"""In the order in which they are set up and repaired."""
