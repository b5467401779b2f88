"""The webhook receiver of a run, as a separate process: `python -m kvjepsen.programs.receiver PORT FILE`.

It appends each event to FILE before responding, so every accepted event is on record even if the process is killed.
Each line is [path, event id, fields].
"""

import json
import os
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Final, NamedTuple

PROGRAM: Final = "kvjepsen.programs.receiver"


class Receiver(NamedTuple):
    """The receiver's URL, and the file in which it logs deliveries."""

    url: str
    file: Path

    def deliveries(self, path: str) -> list[tuple[str, dict[str, Any]]]:
        """Return (id, fields) for every event delivered to `path`, in arrival order."""
        if not self.file.exists():
            return []
        lines = map(json.loads, self.file.read_text().splitlines())
        return [(event_id, fields) for event_path, event_id, fields in lines if event_path == path]


def serve(port: int, file: str) -> None:
    """Accept and log all events until the process is killed."""
    log_fd = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            """Log one event and acknowledge it."""
            body = self.rfile.read(int(self.headers["Content-Length"]))
            os.write(log_fd, json.dumps([self.path, self.headers["ce-id"], json.loads(body)]).encode() + b"\n")
            self.send_response(204)
            self.end_headers()

        def log_message(self, format: str, *arguments: Any) -> None:
            """Suppress the access log; the file already records every request."""

    ThreadingHTTPServer(("127.0.0.1", port), Handler).serve_forever()


if __name__ == "__main__":
    serve(int(sys.argv[1]), sys.argv[2])
