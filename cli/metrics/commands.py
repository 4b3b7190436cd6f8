"""`covey metrics`: a Prometheus exporter that queries the node on each scrape."""

import sys
from typing import Any

import click
from covey.cli.core.command_types import standalone_command
from covey.cli.core.options import settings
from covey.cli.core.output import print_note
from covey.cli.core.session import print_local_result
from covey.config.host_port import split_host_port
from covey.errors import CoveyError, UsageError

DEFAULT_MAX_SERIES = 100_000
"""The default limit on the series of resources."""


@standalone_command(
    "metrics",
    examples=[
        "covey metrics --once",
        "covey metrics --listen 127.0.0.1:9464",
        "covey metrics --class Host --class RedisServer",
    ],
)
@click.option("--listen", default="127.0.0.1:9464", show_default=True, metavar="ADDRESS:PORT", help="Listen address.")
@click.option("--once", is_flag=True, help="Print the metrics and exit, e.g. for a textfile collector.")
@click.option("--class", "classes", multiple=True, metavar="CLASS", help="Export only this resource class. Repeatable.")
@click.option("--exclude-class", "excluded", multiple=True, metavar="CLASS", help="Omit this class. Repeatable.")
@click.option(
    "--max-series",
    type=click.IntRange(min=0),
    default=DEFAULT_MAX_SERIES,
    show_default=True,
    metavar="N",
    help="Limit on the series of resources.",
)
@click.option("--node-only", is_flag=True, help="Omit the series about the whole cluster.")
def command(
    listen: str, once: bool, classes: tuple[str, ...], excluded: tuple[str, ...], max_series: int, node_only: bool
) -> int:
    """Serve this node's metrics to Prometheus until Ctrl-C.

    Exports the node's state, plugins, requests, traffic and resources. While the node has a quorum, it also exports the
    cluster's nodes, registry, failover services and alerts. The exporter is a separate process and reports `covey_up 0`
    if the node is down.

    For load balancers, `/failover/NAME/primary` and `/failover/NAME/replica` return 200 while this node serves a
    replicated service in that role, and otherwise 503. The header `Covey-Role` has the role, or `unknown`.
    """
    import asyncio
    import signal

    from covey.components.system.hangup import sighup_reloads

    from .collectors import Selection, scrape
    from .roles import read_role
    from .server import MetricsServer, Role

    global_settings = settings()
    selection = Selection(frozenset(classes), frozenset(excluded), max_series, cluster=not node_only)

    def render() -> str:
        return asyncio.run(scrape(global_settings, selection)).text()

    def request_role(service: str) -> Role:
        return asyncio.run(read_role(global_settings, service))

    if once and global_settings.output in (None, "table"):
        sys.stdout.write(render())
        return 0
    if once:
        return print_local_result(_parse_families(render()), lambda _: [])
    try:
        host, port = split_host_port(listen)
    except ValueError:
        host, port = "", 0
    if not host:
        raise UsageError(f"{listen!r} is not ADDRESS:PORT", "for example 127.0.0.1:9464")
    try:
        server = MetricsServer(host, port, render, request_role)
    except OSError as error:
        raise CoveyError(
            f"cannot listen on {listen}: {error.strerror or error}", "choose another address with --listen"
        ) from None
    if sighup_reloads():
        signal.signal(signal.SIGHUP, signal.SIG_IGN)  # The exporter has nothing to reload.
    with server:
        print_note(f"serving metrics at http://{host}:{server.server_port}/metrics; press Ctrl-C to stop")
        server.serve_forever()
    return 0


def _parse_families(text: str) -> list[dict[str, Any]]:
    from prometheus_client.parser import text_string_to_metric_families

    return [
        {
            "name": family.name,
            "type": family.type,
            "help": family.documentation,
            "samples": [
                {"name": sample.name, "labels": sample.labels, "value": float(sample.value)}
                for sample in family.samples
            ],
        }
        for family in text_string_to_metric_families(text)
    ]
