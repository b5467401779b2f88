"""HTTP and Redis clients that use only the standard library, so that they treat every release alike."""

import json
import socket
import time
import urllib.error
import urllib.request

PASSWORD = "a password of tests"
TIMEOUT_S = 30.0
LONG_S = 300 * 86_400


def wait_until(condition, what: str):
    """Poll `condition` until it returns a true value, and return that."""
    deadline = time.monotonic() + TIMEOUT_S
    while not (found := condition()):
        if time.monotonic() > deadline:
            raise TimeoutError(what)
        time.sleep(0.02)
    return found


class HttpClient:
    """The HTTP API of one node."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.token: str | None = None

    def open(self, method: str, path: str, body: bytes | None = None, headers=None):
        """Return the response, which the caller must close."""
        authorization = {} if self.token is None else {"Authorization": f"Bearer {self.token}"}
        request = urllib.request.Request(self.url + path, body, authorization | (headers or {}), method=method)
        try:
            return urllib.request.urlopen(request, timeout=TIMEOUT_S)
        except urllib.error.HTTPError as error:
            return error

    def request(self, method: str, path: str, body=None, headers=None):
        """Return the status and the JSON body of the response. A `body` that is not bytes is sent as JSON."""
        if body is not None and not isinstance(body, bytes):
            body, headers = json.dumps(body).encode(), {"Content-Type": "application/json", **(headers or {})}
        with self.open(method, path, body, headers) as response:
            data = response.read()
            return response.status, json.loads(data) if data else None

    def __call__(self, method: str, path: str, body=None, headers=None):
        """The response to a request that must succeed."""
        status, response = self.request(method, path, body, headers)
        if status >= 300:
            raise RuntimeError(f"{method} {path}: {status} {response}")
        return response

    def log_in(self, user: str = "root") -> None:
        """Authenticate all further requests as `user`."""
        self.token = self("POST", "/v1/auth/token", {"user": user, "password": PASSWORD})["token"]

    def metric(self, series: str) -> int:
        """The value of `series`, which is a name with its labels."""
        with self.open("GET", "/metrics") as response:
            (line,) = (line for line in response.read().decode().splitlines() if line.startswith(f"{series} "))
        return int(float(line.split()[-1]))

    def ready(self) -> bool:
        """Whether the node serves."""
        try:
            with self.open("GET", "/readyz") as response:
                return response.status == 200
        except OSError:
            return False


def redis_connection(port: int) -> socket.socket:
    """Connect to a node's Redis port."""
    return socket.create_connection(("127.0.0.1", port), TIMEOUT_S)


def redis(port: int, commands: list) -> list:
    """Send each of `commands`, whose words are separated by spaces. Return [command, reply as Latin-1 text] pairs."""
    with redis_connection(port) as connection:
        return [[command, exchange(connection, [command])] for command in commands]


def exchange(connection: socket.socket, commands: list) -> str:
    """Send `commands` as one pipeline, and return their replies as Latin-1 text. Raises if the first one fails."""
    end = b"$3\r\nend\r\n"
    connection.sendall("".join(f"{command}\r\n" for command in (*commands, "ECHO end")).encode())
    reply = b""
    while not reply.endswith(end):
        if not (data := connection.recv(1 << 16)):
            raise ConnectionError(commands)
        reply += data
    if reply.startswith(b"-"):
        raise RuntimeError(f"{commands}: {reply!r}")
    return reply.removesuffix(end).decode("latin-1")
