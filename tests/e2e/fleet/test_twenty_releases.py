"""Twenty releases on three separate hosts, with TLS and auth and under load. Five are faulty, each in another way."""

import json

import pytest

from tests.support.fleet import wheels
from tests.support.fleet.separate_hosts import MultiHostFleet, fleet

__all__ = ["fleet"]

pytestmark = pytest.mark.long

SERVICE_TABLE = """
[service.shop]
command = "LISTEN=0.0.0.0 exec python -m shop"
health = "/up"
route = "/"
port = 8000
replicas = 3
hosts = ["kv*"]
drain_s = 5
strategy = {{max_surge = {surge}, min_ready_s = {min_ready_s}, deadline_s = {deadline_s}}}
"""
ACCEPT_LOCAL_ONLY_CODE = "Server.verify_request = lambda _, request, peer: peer[0] == request.getsockname()[0]"
NO_DATABASE_CODE = """
def fail(self):
    self.send_response(500)
    self.send_header("Content-Length", "11")
    self.end_headers()
    self.wfile.write(b"no database")
Handler.do_GET = fail
"""
# By the number of the release: what it runs first, what differs in its strategy, and the reason that must be reported.
BAD_RELEASES = {
    3: ("sys.exit('no licence')", {}, "ended with status 1"),
    7: (NO_DATABASE_CODE, {"deadline_s": 30}, "GET /up: 500 Internal Server Error: no database"),
    11: ("threading.Timer(5, os._exit, [3]).start()", {"min_ready_s": 10}, "ended with status 3"),
    14: (ACCEPT_LOCAL_ONLY_CODE, {"deadline_s": 30}, "fails the check of HAProxy on web-1"),
    18: ("# its wheel is on no host", {}, "cannot prepare it"),
}


def deploy(fleet: MultiHostFleet, number: int) -> dict:
    before, strategy, _ = BAD_RELEASES.get(number, ("", {}, ""))
    for host in [fleet.operator] if number == 18 else fleet.hosts.values():
        wheels.shop(host.directory / "wheels", f"2.{number}", before)
    defaults = {"surge": 1 if number % 5 == 0 else 3, "min_ready_s": 1, "deadline_s": 100}
    (fleet.operator.directory / "shop.toml").write_text(SERVICE_TABLE.format(**defaults | strategy))
    return json.loads(fleet.deploy("deploy", "-f", "shop.toml", f"shop==2.{number}", "-o", "json", code=None))


def test_no_request_fails_and_each_bad_release_is_reported_with_its_reason(fleet: MultiHostFleet) -> None:
    assert deploy(fleet, 0)["status"] == "success"

    with fleet.steady_load("http://web-1/kb", "--stream", "http://web-1/events") as outcomes:
        for number in range(1, 21):
            deployment = deploy(fleet, number)
            assert deployment["status"] == ("failed" if number in BAD_RELEASES else "success"), (number, deployment)
            if number in BAD_RELEASES:
                _, _, reason = BAD_RELEASES[number]
                assert reason in deployment["reason"]
            else:
                assert not deployment["reason"]

    print(outcomes)
    assert outcomes.keys() == {"200", "stream 200", "events"}
    status = json.loads(fleet.deploy("deploy", "status", "-o", "json"))["shop"]
    assert (status["serving"], status["deployed_by"], status["problems"]) == ("shop==2.20", "ann", [])
