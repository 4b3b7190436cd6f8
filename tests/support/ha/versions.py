"""The version of PostgreSQL that the replicated clusters run: Debian's, or that in COVEY_TEST_POSTGRESQL."""

import os
import re
import subprocess
from pathlib import Path

from .hosts import POSTGRESQL_PROGRAMS, Hosts

DEBIAN_VERSION = POSTGRESQL_PROGRAMS.parent.name
PROGRAMS = Path(os.environ.get("COVEY_TEST_POSTGRESQL") or POSTGRESQL_PROGRAMS)

INSTALL = """\
mkdir -p {prefix} /run/versions /run/versions-work
mount --bind {outside} {prefix}
mount -t overlay overlay -o lowerdir={versions},upperdir=/run/versions,workdir=/run/versions-work {versions}
ln -sT {prefix} {versions}/{version}
"""
"""The programs must be at their own path, which a host hides, and also where Debian's tools look for them."""


def _read_version() -> str:
    if PROGRAMS == POSTGRESQL_PROGRAMS:
        return DEBIAN_VERSION
    return re.findall(r"\d+", subprocess.check_output([PROGRAMS / "postgres", "--version"], text=True))[0]


VERSION = _read_version()


def install_programs(hosts: Hosts) -> str:
    """Prepare hosts that have not booted yet, and return the boot script that gives them the chosen version."""
    versions, outside = POSTGRESQL_PROGRAMS.parents[1], hosts.directory / "postgresql"
    if PROGRAMS.is_relative_to(versions):
        return ""
    for namespaces in hosts.network.hosts.values():
        namespaces.run(f"mkdir -p {outside}; mount --bind -o ro {PROGRAMS.parent} {outside}")
    return INSTALL.format(prefix=PROGRAMS.parent, outside=outside, versions=versions, version=VERSION)
