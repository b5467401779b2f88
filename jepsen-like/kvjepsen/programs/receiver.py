"""The receiver of webhooks in a run, a process of its own: `python -m kvjepsen.programs.receiver PORT FILE`.

It answers a request once a line in FILE says what came: so what it has taken is known, whatever becomes of it. A line
is [path, id of the event, its fields].
"""

import json
import os
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Final, NamedTuple

PROGRAM: Final = "kvjepsen.programs.receiver"


class Receiver(NamedTuple):
    """Where events are sent to, and where it says which have come."""

    url: str
    file: Path

    def deliveries(self, path: str) -> list[tuple[str, dict[str, Any]]]:
        """(id, fields) of everything that was sent to `path`, in the order in which it came."""
        if not self.file.exists():
            return []
        lines = map(json.loads, self.file.read_text().splitlines())
        return [(event_id, fields) for to, event_id, fields in lines if to == path]


def serve(port: int, file: str) -> None:
    """Takes everything, until it is killed."""
    notes = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            """One event."""
            body = self.rfile.read(int(self.headers["Content-Length"]))
            os.write(notes, json.dumps([self.path, self.headers["ce-id"], json.loads(body)]).encode() + b"\n")
            self.send_response(204)
            self.end_headers()

        def log_message(self, format: str, *arguments: Any) -> None:
            """The file has it."""

    ThreadingHTTPServer(("127.0.0.1", port), Handler).serve_forever()


if __name__ == "__main__":
    serve(int(sys.argv[1]), sys.argv[2])
