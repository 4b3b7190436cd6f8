"""The options of the `postgresql` controller."""

from typing import Annotated

from covey.config.fields.field_types import ResolvedPath, Secret
from covey.config.node import Settings
from pydantic import Field


class InstanceOptions(Settings):
    """One PostgreSQL server on this node."""

    data: ResolvedPath = Field(
        description="The data directory. It holds the database on one node, and is empty or absent on the others.",
        examples=["/var/lib/postgresql/15/main"],
    )
    port: int = Field(default=5432, ge=1, le=65535, description="The TCP port, the same on all nodes. Default 5432.")
    replication_password: Secret = Field(
        description="The password of the role covey_replication, the same on all nodes.",
        examples=[{"file": "/etc/covey/replication.password"}],
    )
    config: ResolvedPath | None = Field(
        default=None,
        description="The directory of postgresql.conf. Default: the one under /etc/postgresql that names the data "
        "directory, or else the data directory.",
    )
    programs: ResolvedPath | None = Field(
        default=None,
        description="The directory of postgres, pg_basebackup and pg_rewind. Default: /usr/lib/postgresql/VERSION/bin, "
        "/usr/pgsql-VERSION/bin, or else PATH.",
    )
    listen_addresses: str | None = Field(
        default=None, description="Replaces this setting when covey starts the server. Default: as in postgresql.conf."
    )
    socket_directory: ResolvedPath | None = Field(
        default=None,
        description="Replaces unix_socket_directories when covey starts the server, and is created if it is missing. "
        "Default: as in postgresql.conf.",
    )


class PostgresqlOptions(Settings):
    """Options of the `postgresql` controller."""

    instances: dict[Annotated[str, Field(min_length=1, max_length=64)], InstanceOptions] = Field(
        default={}, description="The servers, by resource name. Default: none."
    )
