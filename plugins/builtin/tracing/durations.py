"""The histograms of durations. They follow the program's global meter provider, even one that is set later."""

from covey import __version__
from opentelemetry import metrics

from .export import SCOPE

BUCKET_SECONDS = (0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1, 2.5, 5, 7.5, 10)
"""The boundaries that the semantic conventions advise. The SDK's default ones are meant for milliseconds."""

_meter = metrics.get_meter(SCOPE, __version__)


def _create_histogram(name: str, description: str) -> metrics.Histogram:
    return _meter.create_histogram(name, "s", description, explicit_bucket_boundaries_advisory=BUCKET_SECONDS)


CLIENT_CALL = _create_histogram("rpc.client.call.duration", "Time from making a call until its result or error.")
SERVER_CALL = _create_histogram("rpc.server.call.duration", "Time in the handler of a call.")
SEND = _create_histogram("messaging.client.operation.duration", "Time to queue a send or an event, or to add a job.")
PROCESS = _create_histogram("messaging.process.duration", "Time in the handler of a send or a job.")
