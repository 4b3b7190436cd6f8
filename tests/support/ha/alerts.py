"""The notifications that an operator has received from a cluster's built-in conditions."""

import json
from pathlib import Path

OUTAGE_CONDITIONS = ("service-down", "service-blocked", "quorum-lost")


class Alerts:
    """`response` is the section of a cluster file that makes any node append its notifications to `path`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.touch()
        command = ["sh", "-c", f'printf "%s\\n" "$(cat)" >> {path}']
        record = {"command": command, "on": "both", "built_in_conditions": True}
        self.response = f"responses: {json.dumps({'record': record})}\n"

    def active(self) -> dict[str, str]:
        """Return the reason that each alert gave when it fired, by condition, unless it has ended since."""
        alerts = {}
        for line in self.path.read_text().split("\n")[:-1]:
            notification = json.loads(line)
            alert = notification["condition"], str(notification["key"])
            if notification["state"] == "fired":
                alerts[alert] = notification["values"].get("Reason", "")
            elif notification["state"] in ("rearmed", "cleared"):
                alerts.pop(alert, None)
        return {condition: reason for (condition, _), reason in alerts.items()}

    def explain_outage(self) -> str:
        """Return why clients cannot commit according to the active alerts, or ""."""
        active = self.active()
        return "".join(active.get(condition, "") for condition in OUTAGE_CONDITIONS)
