"""Writes continuously to etcd's JSON gateway, to measure a failover (the operation `writes` of native.py).

An attempt times out after 250 ms. After a failure, the next endpoint is used.
"""

import argparse
import http.client
import json
import os
import sys
import threading
import time

from tests.bench.clusters.etcd import put_request

ATTEMPT_S = 0.25
RETRY_S = 0.002


def _write(address: str, body: bytes, connections: dict[str, http.client.HTTPConnection]) -> bool:
    connection = connections.get(address) or http.client.HTTPConnection(address, timeout=ATTEMPT_S)
    try:
        connection.request("POST", "/v3/kv/put", body, {"Content-Type": "application/json"})
        response = connection.getresponse()
        response.read()
    except (OSError, http.client.HTTPException):
        connections.pop(address, None)
        connection.close()
        return False

    connections[address] = connection
    return response.status == 200


def _exit_at_end_of_input() -> None:
    sys.stdin.read()
    os._exit(0)


def main() -> int:
    """Writes until standard input is closed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--endpoints", required=True)
    addresses = parser.parse_known_args()[0].endpoints.split(",")
    body = json.dumps(put_request(b"failover")).encode()
    connections: dict[str, http.client.HTTPConnection] = {}
    threading.Thread(target=_exit_at_end_of_input, daemon=True).start()

    failures = 0
    while True:
        if _write(addresses[failures % len(addresses)], body, connections):
            sys.stdout.write(".\n")
            sys.stdout.flush()
        else:
            failures += 1
            time.sleep(RETRY_S)


if __name__ == "__main__":
    sys.exit(main())
