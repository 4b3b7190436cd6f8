"""A program that inserts rows at each address of its arguments, and prints each attempt as a line of JSON."""

import json
import os
import sys
import threading
import time
from contextlib import suppress
from itertools import count

import psycopg

INSERT_INTERVAL_SECONDS = 0.05
RETRY_INTERVAL_SECONDS = 0.2

CONNECTION = (
    "user=app dbname=postgres sslmode=disable connect_timeout=2 "
    "keepalives_idle=1 keepalives_interval=1 tcp_user_timeout=3000"
)
INSERT = """
INSERT INTO writes VALUES (%s) RETURNING rtrim(pg_read_file('/proc/sys/kernel/hostname'), E'\\n'),
    pg_postmaster_start_time()::text, left(pg_walfile_name(pg_current_wal_lsn()), 8)
"""

rows = count(1)


def report(**record: object) -> None:
    os.write(sys.stdout.fileno(), f"{json.dumps(record)}\n".encode())


def insert_row(connection: psycopg.Connection) -> None:
    row, sent = next(rows), time.monotonic()
    try:
        ((host, start, timeline),) = connection.execute(INSERT, [row]).fetchall()
    except psycopg.Error:
        report(sent=sent)
        raise
    report(row=row, time=time.monotonic(), host=host, server_start=start, timeline=int(timeline, 16), sent=sent)


def write(address: str) -> None:
    """A writer stays connected to a replica, and so notices a promotion at once."""
    while True:
        with suppress(psycopg.Error), psycopg.connect(f"host={address} {CONNECTION}", autocommit=True) as connection:
            while True:
                if connection.info.parameter_status("in_hot_standby") == "on":
                    connection.execute("SELECT")
                else:
                    insert_row(connection)
                time.sleep(INSERT_INTERVAL_SECONDS)
        time.sleep(RETRY_INTERVAL_SECONDS)


if __name__ == "__main__":
    for argument in sys.argv[1:]:
        threading.Thread(target=write, args=(argument,), daemon=True).start()
    sys.stdin.read()  # The writers must not outlive a test process that is killed.
