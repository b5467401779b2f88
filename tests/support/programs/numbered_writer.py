"""A script that writes numbered keys until SIGTERM, and then reads them back. It prints the outcome as JSON."""

import json
import signal
import threading
import uuid

from kvstore.client import Client
from kvstore.errors import KvError, LocalError


def main() -> None:
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    prefix = f"writer/{uuid.uuid4().hex}/"
    acknowledged = set()
    errors = []

    with Client.from_env(timeout_s=60) as client:
        while not stop.wait(0.1):
            key = f"{prefix}{len(acknowledged) + len(errors)}"
            try:
                client.put(key, "x")
                acknowledged.add(key)
            except (KvError, LocalError) as error:
                errors.append(str(error))

    with Client.from_env(timeout_s=60) as client:
        lost = [key for key in acknowledged if client.get(key) is None]
    print(json.dumps({"acknowledged": len(acknowledged), "errors": errors, "lost": lost}))


if __name__ == "__main__":
    main()
