"""`covey web --allow-host` behind nginx, configured as in the manual."""

import base64
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import pytest
from covey.bus.capture.capture_file import Segments
from covey.bus.capture.record import Record
from playwright.sync_api import Browser, expect
from support.bus.samples import tap_state
from support.waiting import block_until
from support.web import TIMEOUT_SECONDS, Console, running_console

pytestmark = pytest.mark.xdist_group("web")

LOGIN = {"Authorization": "Basic " + base64.b64encode(b"user:password").decode()}

CONFIGURATION = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events {{}}
http {{
    log_format short '$status $upstream_status $request_uri';
    access_log access.log short;
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp; uwsgi_temp_path temp; scgi_temp_path temp;
    server {{
        listen {listen};
        proxy_set_header Host $host;
        location /open/ {{ proxy_pass http://{console}/; }}
        location /login/ {{ proxy_pass http://{console}/; auth_basic covey; auth_basic_user_file users; }}
    }}
}}
"""


class Proxy(NamedTuple):
    """The console as seen through nginx, and nginx's access log."""

    console: Console
    log: Path


@pytest.fixture(scope="module")
def proxy(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Proxy]:
    if not (nginx := shutil.which("nginx") or shutil.which("nginx", path="/usr/sbin")):
        pytest.skip("nginx is not installed")
    directory = tmp_path_factory.mktemp("proxy")
    segments = Segments(directory / "one.pcapng")
    segments.open({1: tap_state()})
    segments.write(Record(1.0, 1, "out", "event", "client-1@1", "", "app.private", 0, "", 1, b"\x01"))
    segments.close()
    (directory / "users").write_text("user:{PLAIN}password\n")
    with running_console(str(segments.paths[0]), "--allow-host", "covey.example") as console:
        # The console holds its port on 127.0.0.1, so nothing can take that port on all addresses.
        listen = console.ready["listen"].replace("127.0.0.1", "127.0.0.2")
        (directory / "nginx.conf").write_text(CONFIGURATION.format(listen=listen, console=console.ready["listen"]))
        with subprocess.Popen([nginx, "-p", directory, "-c", "nginx.conf", "-e", "stderr"]) as server:
            try:
                block_until((directory / "nginx.pid").exists, "nginx to listen")
                yield Proxy(replace(console, ready=console.ready | {"listen": listen}), directory / "access.log")
            finally:
                server.terminate()


@pytest.mark.parametrize("host", ["covey.example", "localhost", "127.0.0.1", "[::1]"])
def test_no_host_header_replaces_the_token(proxy: Proxy, host: str) -> None:
    console, headers = proxy.console, {"Host": host}
    assert console.get("/open/api/recording", headers=headers, token=False).status == 401
    assert console.get("/open/healthz", headers=headers, token=False).status == 200
    assert "app.private" in console.get("/open/api/recording", headers=headers).text


def test_the_api_needs_both_the_password_and_the_token(proxy: Proxy) -> None:
    console, token = proxy.console, {"X-Covey-Token": proxy.console.ready["token"]}
    assert console.get("/login/api/recording", headers=LOGIN, token=False).status == 401
    assert console.get("/login/api/recording", headers=token, token=False).status == 401
    assert "app.private" in console.get("/login/api/recording", headers=LOGIN | token, token=False).text


def test_a_browser_is_asked_for_the_password_once(proxy: Proxy, browser: Browser) -> None:
    proxy.log.write_text("")
    with browser.new_context(http_credentials={"username": "user", "password": "password"}) as context:
        page = context.new_page()
        page.set_default_timeout(TIMEOUT_SECONDS * 1000)
        page.goto(f"http://{proxy.console.ready['listen']}/login/")
        for token in ("a-wrong-token", proxy.console.ready["token"]):
            with page.expect_response("**/api/"):
                page.get_by_label("Token").fill(token)
                page.keyboard.press("Enter")
        expect(page.locator(".topic")).to_have_text("app.private")
        page.reload()
        expect(page.locator(".topic")).to_have_text("app.private")
    assert [line for line in proxy.log.read_text().splitlines() if line.startswith("401 - ")] == ["401 - /login/"]


def test_a_new_tab_gets_the_token_and_neither_a_log_nor_another_origin_does(proxy: Proxy, browser: Browser) -> None:
    token = proxy.console.ready["token"]
    proxied = f"http://{proxy.console.ready['listen']}/open/"
    with browser.new_context() as context:
        context.set_default_timeout(TIMEOUT_SECONDS * 1000)
        first = context.new_page()
        first.goto(proxy.console.url.replace(proxy.console.url_without_token, proxied))
        expect(first.locator(".topic")).to_have_text("app.private")
        with context.expect_page() as opened:
            first.get_by_role("link", name="Messages").click(button="middle")
        second = opened.value
        expect(second.locator(".message .topic")).to_have_text("app.private")
        assert token not in first.url + second.url + proxy.log.read_text() + str(context.storage_state())
        second.goto(proxy.console.url_without_token)
        expect(second.get_by_role("heading")).to_have_text("Token required")
