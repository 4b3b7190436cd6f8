"""Who may connect: covey's rules in pg_hba.conf, and the role with which replicas log in."""

import ipaddress
import re
from collections.abc import Iterable

ROLE = "covey_replication"
MARK = "# managed by covey"

PASSWORDLESS_METHODS = ("peer", "ident", "trust")

_FILE_FUNCTIONS = (
    "pg_ls_dir(text, boolean, boolean)",
    "pg_stat_file(text, boolean)",
    "pg_read_binary_file(text)",
    "pg_read_binary_file(text, bigint, bigint, boolean)",
)

ROLE_ATTRIBUTES = "LOGIN REPLICATION CONNECTION LIMIT -1 VALID UNTIL 'infinity'"

GRANTS = f"""
GRANT pg_checkpoint TO {ROLE};
GRANT CONNECT ON DATABASE postgres TO {ROLE};
GRANT EXECUTE ON FUNCTION {", ".join(_FILE_FUNCTIONS)} TO {ROLE}
"""

ROLE_IS_INTACT = f"""
EXISTS (SELECT FROM pg_authid WHERE rolname = '{ROLE}' AND rolcanlogin AND rolreplication AND rolconnlimit = -1
    AND coalesce(rolvaliduntil, 'infinity') = 'infinity' AND pg_has_role(oid, 'pg_checkpoint', 'MEMBER')
    AND has_database_privilege(oid, 'postgres', 'CONNECT')
    AND {" AND ".join(f"has_function_privilege(oid, '{name}', 'EXECUTE')" for name in _FILE_FUNCTIONS)})
"""


def with_replica_rules(rules: str, peers: Iterable[str]) -> str:
    """Return pg_hba.conf with rules for the peers' addresses. They come first, so that no other rule hides them."""
    addresses = {ipaddress.ip_address(address.partition("%")[0]) for address in peers}
    if any(address.is_loopback for address in addresses):  # Connections to 127.x.y.z come from 127.0.0.1.
        addresses.add(ipaddress.ip_address("127.0.0.1"))
    networks = sorted(str(ipaddress.ip_network(address)) for address in addresses)
    ours = [f"host replication,postgres {ROLE} {network} scram-sha-256 {MARK}\n" for network in networks]
    return "".join(ours + [line for line in rules.splitlines(keepends=True) if not _is_replica_rule(line)])


def admits_replicas(rules: str) -> bool:
    """Return whether pg_hba.conf begins with the rules for the peers."""
    return _is_replica_rule(rules.partition("\n")[0])


def _is_replica_rule(line: str) -> bool:
    return MARK in line and ROLE in line


def with_owner_rule(rules: str, owner: str) -> str:
    """Return pg_hba.conf with a rule for the owner. It comes last, so that it hides no other rule."""
    return f'{rules.rstrip()}\nlocal postgres "{owner}" peer {MARK}\n'


def find_owner_method(rules: str, owner: str, database: str = "postgres") -> str:
    """Return the authentication method of the first rule that matches covey's own sessions, or ""."""
    for databases, users, method in re.findall(r"^\s*local\s+(\S+)\s+(\S+)\s+(\S+)", rules.replace('"', ""), re.M):
        if {"all", database} & set(databases.split(",")) and {"all", owner} & set(users.split(",")):
            return str(method)
    return ""
