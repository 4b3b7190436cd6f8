"""Print the lowest version that pyproject.toml allows for each requirement, as pip constraints.

The arguments name extras. Without any, it prints the dependencies and the build requirements.
"""

import re
import sys
import tomllib
from pathlib import Path


def pinned(requirement: str) -> str:
    """Turn `name>=1.2,<2; marker` into `name==1.2; marker`."""
    match = re.fullmatch(r"([\w.-]+)(?:\[.*\])?>=([\w.]+)[^;]*(;.*)?", requirement)
    if match is None:
        raise SystemExit(f"{requirement!r} has no lower bound")
    return f"{match[1]}=={match[2]}{match[3] or ''}"


if __name__ == "__main__":
    settings = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())
    extras = [one for name in sys.argv[1:] for one in settings["project"]["optional-dependencies"][name]]
    required = settings["project"]["dependencies"] + settings["build-system"]["requires"]
    print("\n".join(map(pinned, extras if sys.argv[1:] else required)))
