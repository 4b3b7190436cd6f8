"""Calls the `Service` controller from inside a test host: `service_driver.py OPTIONS UNIT:CALL…`.

CALL is `found`, `read`, an action, `ATTRIBUTE=true|false` or `cancel-start`. The call `sigterm` waits for that signal.
The results are printed as a JSON list, with errors as strings.
"""

import json
import signal
import sys
import threading
import time
from pathlib import Path
from typing import Any

from covey.controllers.api import progress
from covey.controllers.api.base import Resource
from covey.controllers.builtin.service import Service, changes
from covey.controllers.runtime.options import create_controller
from covey.errors import CoveyError


def cancel_start(controller: Any, resource: Resource) -> None:
    control = progress.Control(lambda *_: None)

    def cancel_when_starting() -> None:
        while not Path("starting").exists():
            time.sleep(0.01)
        control.cancel()

    threading.Thread(target=cancel_when_starting).start()
    with progress.current.set(control):
        controller.start(resource)


def main(options: str, *steps: str) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    changes.SETTLE_SECONDS = 0.3
    controller = create_controller(Service, json.loads(options))
    discovered = {found.key["Name"]: found.deadlines["actions"] for found in controller.discover()}

    def perform(unit: str, call: str) -> Any:
        resource = Resource("Service", {"Name": f"{unit}.service"}, "id")
        attribute, _, value = call.partition("=")
        if value:
            return controller.set(resource, {attribute: json.loads(value)})
        match call:
            case "found":
                return discovered
            case "sigterm":
                Path("waiting").touch()
                return signal.sigwait([signal.SIGTERM])
            case "cancel-start":
                return cancel_start(controller, resource)
        return getattr(controller, call)(resource)

    results = []
    for step in steps:
        try:
            results.append(perform(*step.split(":")))
        except CoveyError as error:
            results.append(f"{type(error).__name__}: {error.message}")
    print(json.dumps(results, default=str))


if __name__ == "__main__":
    main(*sys.argv[1:])
