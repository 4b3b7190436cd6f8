"""Record the journals that a release writes during changes. Run it with that release's interpreter and source:

    PYTHONPATH=SOURCE/tests python tests/upgrade/make_journal_fixtures.py SOURCE \\
        >tests/upgrade/fixtures/COMMIT/journals.json

It drives the simulated host of the release's own unit tests, and keeps each journal with the host's state at that time.
"""

import base64
import copy
import json
import sys
from importlib import import_module
from pathlib import Path

CASES = [("new", True, []), ("new", False, []), ("broken", True, []), ("unwritable", True, ["write unwritable"])]
"""The new text of a site, whether it has `rollout:`, and the faults of the host."""


def record(tests, text, is_guarded, faults):
    host, snapshots = tests.serving(faults=set(faults)), []
    save = host.save

    def save_and_keep():
        before = host.disk
        save()
        if host.disk != before and any(host.records.values()):
            state = {"resources": copy.deepcopy(host.resources), "live": host.live}
            case = {"text": text, "is_guarded": is_guarded, "faults": faults}
            snapshots.append(case | state | {"journal": base64.b64encode(host.disk).decode()})

    host.save = save_and_keep
    host.assign(tests.site(text, "600", tests.POLICY if is_guarded else None), "t1")
    host.run(16)
    return snapshots


if __name__ == "__main__":
    sys.path.insert(
        0, str(next(Path(sys.argv[1]).glob("tests/unit/components/**/test_declared_convergence.py")).parent)
    )
    module = import_module("test_declared_convergence")
    lines = [json.dumps(snapshot) for case in CASES for snapshot in record(module, *case)]
    print("[\n" + ",\n".join(lines) + "\n]")
