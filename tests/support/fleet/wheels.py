"""Wheels of a small web shop, for deployments that need no index of packages."""

import base64
import hashlib
import zipfile
from pathlib import Path

# Shuts down gracefully on SIGTERM. Serves GET /up, /kb, /big, /slow and /events, and echoes a POST. Listens at the
# address LISTEN.
_SHOP_PROGRAM = """
import os, signal, sys, threading, time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

VERSION = "{version}"
STOPPING = threading.Event()
BIG = (VERSION.encode() + b"\\n") * 2_500_000


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        if self.path == "/events":
            self.send_response(200)
            self.send_header("Content-Type", "text/event-stream")
            self.send_header("Connection", "close")
            self.end_headers()
            while not STOPPING.wait(0.2):
                self.wfile.write(f"data: {{VERSION}}\\n\\n".encode())
            return
        if self.path == "/slow":
            time.sleep(2)
        self.respond(BIG if self.path == "/big" else VERSION.encode().ljust(1000))

    def do_POST(self):
        self.respond(self.rfile.read(int(self.headers["Content-Length"])))

    def respond(self, body):
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class Server(ThreadingHTTPServer):
    daemon_threads = False
    request_queue_size = 128


{before}
server = Server((os.environ.get("LISTEN", "127.0.0.1"), int(os.environ["PORT"])), Handler)
signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=server.shutdown).start())
server.serve_forever()
STOPPING.set()
server.server_close()
"""


def shop(directory: Path, version: str, before: str = "", needs: str = "") -> None:
    """Write a wheel of the package shop. It runs the code `before` at startup, and depends on `needs`."""
    metadata = f"Metadata-Version: 2.1\nName: shop\nVersion: {version}\n"
    if needs:
        metadata += f"Requires-Dist: {needs}\n"
    info = f"shop-{version}.dist-info"
    files = {
        "shop/__init__.py": "",
        "shop/__main__.py": _SHOP_PROGRAM.format(version=version, before=before),
        f"{info}/METADATA": metadata,
        f"{info}/WHEEL": "Wheel-Version: 1.0\nGenerator: tests\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }

    record = ""
    for name, text in files.items():
        digest = base64.urlsafe_b64encode(hashlib.sha256(text.encode()).digest()).rstrip(b"=").decode()
        record += f"{name},sha256={digest},{len(text.encode())}\n"
    files[f"{info}/RECORD"] = record + f"{info}/RECORD,,\n"

    with zipfile.ZipFile(directory / f"shop-{version}-py3-none-any.whl", "w") as wheel:
        for name, text in files.items():
            wheel.writestr(name, text)
