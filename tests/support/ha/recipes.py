"""Runs the manual's recipes for PostgreSQL on the hosts of a case."""

import re
import shlex
import shutil

from support.failover.site import NAMES
from support.manual import read_blocks

from .cases import Case
from .versions import VERSION

EXAMPLE_TIME = "2026-03-01 12:00:00+00"

ENVIRONMENT = "export PGHOST=/run/postgresql\n"
"""Programs that Debian has not built look for the socket elsewhere."""


def read_recipe(title: str, replacements: dict[str, str]) -> list[str]:
    """Return the blocks of a recipe, with the test's values in place of the example's."""
    blocks = read_blocks("postgresql-recipes.md", title)
    for example, value in replacements.items():
        blocks = [re.sub(rf"(?<!\w){re.escape(example)}(?!\w)", value, block) for block in blocks]
    return blocks


def as_pasted(block: str) -> str:
    """Return a command that runs a block in a shell which goes on after an error, as an operator's does."""
    return f"bash -c {shlex.quote(ENVIRONMENT + block)}"


def run_blocks(db: Case, blocks: list[str]) -> None:
    """Run each block on the hosts that its first line names."""
    shutil.copy(db.cluster.cluster_file, db.cluster.cluster_file.with_name("cluster.yaml"))
    for block in blocks:
        heading = block.partition("\n")[0]
        names = re.findall(r"n\d", heading) or NAMES
        if "primary" in heading:
            db.cluster.wait_until_settled()
            names = [db.cluster.owner]
        for name in names:
            db.cluster.log(f"{name}: {block}")
            db.cluster.log(db.hosts[name].run(as_pasted(block)))


def try_block(db: Case, name: str, block: str) -> int:
    """Run a block on a host, and return its exit code."""
    *output, code = db.hosts[name].run(f"{as_pasted(block)} 2>&1 && echo ' 0' || echo \" $?\"").split()
    db.cluster.log(f"{name}: exit code {code}: {' '.join(output)}")
    return int(code)


def recover_to_a_point_in_time(db: Case, with_pgbackrest: bool) -> None:
    """Undo a dropped table by the recipe. Blocks that are pasted too early must change nothing."""
    db.wait_for_commits()
    kept = len(db.client.writes)
    (target,) = db.sql("SELECT now()")
    db.sql("DROP TABLE existing")
    db.wait_for_commits()
    undone = db.client.writes[-1].row
    blocks = read_recipe("Recover to a point in time", {"15": VERSION, EXAMPLE_TIME: target})
    undefine, move_away, copy, restore, recover, define = blocks
    assert try_block(db, "n1", move_away) != 0
    with db.planned_outage():
        run_blocks(db, [undefine, move_away])
        assert try_block(db, "n1", recover) != 0
        run_blocks(db, [restore if with_pgbackrest else copy])
        assert try_block(db, "n1", define) != 0
        run_blocks(db, [recover])
        del db.client.writes[kept:]
        run_blocks(db, [define])
    db.wait_for_commits()
    assert db.sql(f"SELECT count(*) FROM writes WHERE id = {undone}") == ["0"]
