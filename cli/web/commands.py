"""`covey web`: serve the console."""

import secrets
from pathlib import Path

import click
from covey.cli.core.command_types import standalone_command
from covey.cli.core.file_arguments import NamedPath
from covey.cli.core.options import settings
from covey.cli.core.output import Stream
from covey.config.hints.install_hints import install_hint, requirements_of
from covey.errors import CoveyError

from .access import Access, Address, parse_address, read_token

_FILE = NamedPath(dir_okay=False, path_type=Path)


@standalone_command(
    "web",
    examples=[
        "covey web",
        "covey web incident.pcapng",
        "covey web --listen 0.0.0.0:7480 --tls-cert web.crt --tls-key web.key",
    ],
)
@click.argument("recording", metavar="[FILE.pcapng]", required=False, type=_FILE)
@click.option(
    "--listen", default="127.0.0.1:7480", show_default=True, metavar="HOST:PORT", help="Port 0 picks a free one."
)
@click.option(
    "--allow-host",
    multiple=True,
    metavar="NAME",
    help="Also accept this Host header. Can be repeated.",
)
@click.option("--token-file", type=_FILE, metavar="FILE", help="Read the token from FILE instead of generating one.")
@click.option("--tls-cert", type=_FILE, metavar="FILE", help="Serve HTTPS with this PEM certificate chain.")
@click.option("--tls-key", type=_FILE, metavar="FILE", help="Its private key, unless it is in the same file.")
def command(
    recording: Path | None,
    listen: str,
    allow_host: tuple[str, ...],
    token_file: Path | None,
    tls_cert: Path | None,
    tls_key: Path | None,
) -> int:
    """Serve a live, read-only web console for the cluster, until Ctrl-C.

    Prints a URL with an access token. Every visitor needs the token, and then sees what you may see.

    /api/NOUN/VERB returns the JSON of read-only commands, and /healthz, which needs no token, responds with 200 while
    the node is online and has quorum. With FILE, the console shows a `covey tap` recording and needs no running node.

    A renewed certificate is used from the next connection on.

    Requires the library aiohttp.
    """
    import asyncio

    from .certificate import Certificate

    address = parse_address(listen)
    if tls_key and not tls_cert:
        raise click.UsageError("--tls-key requires --tls-cert")
    tls = Certificate(tls_cert, tls_key) if tls_cert else None
    access = Access(address, read_token(token_file) if token_file else secrets.token_urlsafe(32), allow_host)
    try:
        from .server import serve
    except ModuleNotFoundError as error:
        if error.name != "aiohttp":
            raise
        hint = install_hint(*requirements_of("web"))
        raise CoveyError("the web console needs aiohttp", hint) from None
    stream = Stream(settings())

    def ready(bound: Address) -> None:
        url = bound.url(tls is not None)
        # A browser does not send the fragment, so the token stays out of a proxy's log.
        link = url if token_file else f"{url}#token={access.token}"
        line = {"url": link, "listen": str(bound), "token": None if token_file else access.token}
        stream.line(line, f"covey console: {link}")
        stream.print_status("press Ctrl-C to stop")

    asyncio.run(serve(settings(), access, tls, recording, ready))
    return 0
