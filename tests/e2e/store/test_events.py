"""The commands of docs/guides/events.md work unchanged, against a store and an agent that handles events."""

import json
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from tests.support.fleet.hosts import RUN_AS, AgentProcess
from tests.support.pages import blocks
from tests.support.steady import wait_for

pytestmark = pytest.mark.long

PAGE = "docs/guides/events.md"


class WebhookReceiver(BaseHTTPRequestHandler):
    received: list[tuple[str, bytes]] = []

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.received.append((self.headers["ce-type"], body))
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def webhook_url() -> Iterator[str]:
    server = HTTPServer(("127.0.0.1", 0), WebhookReceiver)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield f"http://127.0.0.1:{server.server_port}/hook"
    server.shutdown()
    server.server_close()


@pytest.fixture
def endpoints(kv_cluster: ClusterFactory, tmp_path: Path) -> Iterator[str]:
    (table,) = (block.text for block in blocks(PAGE) if block.language == "toml")
    config = table.replace("[agent]", f'[agent]\nlisten = "127.0.0.1:0"\naddress = "127.0.0.1"\nuser = "{RUN_AS}"')
    endpoints = ",".join(kv_cluster(1).endpoints)
    host = AgentProcess("web", tmp_path, endpoints, config)
    host.start()
    yield endpoints
    host.stop()


def test_documented_commands_work(endpoints: str, webhook_url: str, tmp_path: Path) -> None:
    environment = {**os.environ, "KV_ENDPOINTS": endpoints, "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin"}
    (tmp_path / "backup.sh").write_text("#!/bin/sh\necho done\n")
    (tmp_path / "backup.sh").chmod(0o755)

    def run(*command: str) -> str:
        done = subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60, check=False
        )
        assert done.returncode == 0, (command, done.stdout, done.stderr)
        return done.stdout

    shells = [
        block.text.replace("https://billing.example/hook", webhook_url)
        for block in blocks(PAGE)
        if block.language == "sh"
    ]
    output = run("sh", "-ec", shells[0])
    assert "type=order.created" in output
    assert "state=new" in output

    (program,) = (block.text for block in blocks(PAGE) if block.language == "python")
    run(sys.executable, "-c", program)
    assert run("kv", "get", "--prefix", "invoices/").count("invoices/") == 2

    for shell in shells[1:]:
        run("sh", "-ec", shell)
    run("kv", "events", "publish", "orders", "{}", "--type", "order.paid")
    wait_for(lambda: WebhookReceiver.received)
    assert WebhookReceiver.received == [("order.paid", b"{}")]

    rows: list[dict[str, Any]] = json.loads(run("kv", "schedule", "list", "-o", "json"))
    assert [row["name"] for row in rows] == ["backup", "tick"]
