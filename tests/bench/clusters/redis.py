"""One Redis server without a replica, which fsyncs before each reply."""

import re
import socket
import subprocess
from pathlib import Path

from kvcluster.topology import HOST, free_ports
from tests.bench.support.processes import NotAvailable, Servers, find_program, wait_for


class RedisServer(Servers):
    def __init__(self, directory: Path) -> None:
        program = find_program("redis-server")
        if program is None:
            raise NotAvailable("Redis is not installed (Debian: redis-server)")
        output = subprocess.run([program, "--version"], capture_output=True, text=True, check=True).stdout
        match = re.search(r"v=(\S+)", output)
        self.version = f"Redis {match[1] if match else 'of unknown version'}"

        port = free_ports(1)[0]
        self.addresses = [f"{HOST}:{port}"]
        home = directory / "redis"
        home.mkdir()
        command = [program, "--bind", HOST, "--port", str(port), "--dir", str(home), "--save", ""]
        super().__init__([[*command, "--appendonly", "yes", "--appendfsync", "always"]], home / "log")
        self.start_and_wait(lambda: wait_for("Redis's start", self._is_up))

    def _is_up(self) -> bool | None:
        try:
            return True if send_commands(self.addresses[0], [[b"PING"]]) == [b"+PONG"] else None
        except OSError:
            return None


def send_commands(address: str, commands: list[list[bytes]]) -> list[bytes]:
    """Sends `commands` as one pipeline and returns their replies, each of which must be a single line."""
    host, _, port = address.partition(":")
    sent = b"".join(
        b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words) for words in commands
    )
    with socket.create_connection((host, int(port)), timeout=10) as connection, connection.makefile("rb") as replies:
        connection.sendall(sent)
        return [replies.readline().rstrip(b"\r\n") for _ in commands]
