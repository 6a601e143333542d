"""What the network and other websites can read from a daemon, on real processes and in Chromium."""

from __future__ import annotations

import functools
import json
import re
import secrets
import socket
import threading
import unittest
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

from flower_hosts import get
from launcher import PORT, TIMEOUT_S, wait_until
from test_flower_submit import Machines
from test_flower_watch import browse

MONITOR_PORT = 9466


def start_with_monitor(machines: Machines, *options: str) -> str:
    """Start the only host, and return the address of its monitor."""
    monitor = machines.url().removeprefix("http://").replace(f":{PORT}", f":{MONITOR_PORT}")
    machines.start(1, options=[*options, "--monitor", monitor])
    return monitor


def fetch(url: str, headers: dict[str, str] | None = None) -> tuple[int, str]:
    """Return the status and the body of a response, even if it is an error."""
    try:
        response = build_opener(ProxyHandler({})).open(Request(url, headers=headers or {}), timeout=TIMEOUT_S)
    except HTTPError as error:
        response = error
    with response:
        return response.status, response.read().decode()


class MonitorTest(unittest.TestCase):
    def assert_private(self, machines: Machines, monitor: str, job: str, marker: str) -> None:
        """Wait until the owner's page shows `marker`, and search every route of the monitor for it."""
        wait_until(lambda: marker in get(machines.url()), "the marker on the owner's page")
        self.assertIn(f'name="{job}"', get(f"http://{monitor}/metrics"))

        for route in json.loads(get(f"{machines.url()}/v1/openapi.json"))["paths"]:
            path = re.sub(r"{\w+}", "1", route.replace("{job}", job))
            with self.subTest(job=job, path=path):
                self.assertNotIn(marker, fetch(f"http://{monitor}{path}")[1])

    def test_no_public_route_shows_an_error_a_run_config_or_an_apps_folder(self) -> None:
        marker = secrets.token_hex()
        with Machines(1, start=False) as machines:
            monitor = start_with_monitor(machines, *machines.options)
            machines.command(1, "submit", "app", "--follow", "--run-config", f"nodes=1 hold='{marker}'")
            self.assert_private(machines, monitor, "kinds", str(machines.work))

            # The first error is that of a machine, and the second that of the job.
            for role in ("client", "server"):
                (machines.source / f"kinds/{role}.py").write_text(f"raise ValueError('{marker}')")
                machines.attempt("submit", "app", "--job", role)
                self.assert_private(machines, monitor, role, marker)
                machines.command(1, "rm", "--job", role, "--force")


class QuietHandler(SimpleHTTPRequestHandler):
    def log_message(self, *_: object) -> None:
        pass


class WebsiteTest(unittest.TestCase):
    def setUp(self) -> None:
        self.machines = self.enterContext(Machines(1, start=False))
        self.monitor = start_with_monitor(self.machines)

        self.folder = self.machines.folder / "website"
        self.folder.mkdir()
        (self.folder / "config.py").write_text('note = "marker"')
        self.machines.store("j").put(1, self.folder)
        self.file_url = f"{self.machines.url()}/v1/jobs/j/checkpoints/latest/files/config.py"

    def test_a_page_of_another_origin_loads_nothing_in_a_browser(self) -> None:
        # Chromium does not take this name for a loopback address, so it sends no Fetch Metadata there.
        name = f"{socket.gethostname().lower()}.local"
        sources = {"own": "config.py", "checkpoint": self.file_url, "monitor": f"http://{name}:{MONITOR_PORT}/health"}
        scripts = [f"<script src='{url}' onload='document.title += ` {key}`'></script>" for key, url in sources.items()]
        (self.folder / "index.html").write_text(f"<title>loaded:</title>{''.join(scripts)}")

        handler = functools.partial(QuietHandler, directory=self.folder)
        website = self.enterContext(ThreadingHTTPServer(("127.0.0.1", 0), handler))
        threading.Thread(target=website.serve_forever).start()
        self.addCleanup(website.shutdown)

        resolver = f"--host-resolver-rules=MAP {name} {self.monitor}"
        page = browse(self.machines, f"http://127.0.0.1:{website.server_port}", resolver)
        self.assertIn("<title>loaded: own</title>", page)

    def test_another_origin_may_only_link_to_the_status_page(self) -> None:
        for url, site, destination, status in [
            (self.file_url, "none", "document", 200),
            (self.file_url, "same-origin", "document", 200),
            (self.file_url, "same-site", "image", 403),
            (self.file_url, "cross-site", "document", 403),
            (self.machines.url(), "cross-site", "document", 200),
            (self.machines.url(), "cross-site", "iframe", 403),
            (f"http://{self.monitor}/metrics", "cross-site", "script", 403),
        ]:
            with self.subTest(url=url, site=site, destination=destination):
                self.assertEqual(fetch(url, {"Sec-Fetch-Site": site, "Sec-Fetch-Dest": destination})[0], status)


if __name__ == "__main__":
    unittest.main()
