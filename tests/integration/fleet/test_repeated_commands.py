"""A command that changes a setting, a webhook or a schedule keeps what it was not asked to change."""

import json

import msgspec
import pytest

from kvfleet.deploy.releases import HostStatus
from kvfleet.deploy.sealing import PrivateKey
from kvfleet.registry.rows import Host
from tests.support.cli.kv_command import Kv

URL = "http://127.0.0.1:9/hook"


@pytest.fixture
def kv(kv_store, monkeypatch, capfdbinary):
    return Kv([kv_store.endpoint], monkeypatch, capfdbinary)


@pytest.fixture
def host(kv):
    """The rows of a live host, for which secrets can be encrypted."""
    kv("put", "fleet/up/one", msgspec.json.encode(Host("127.0.0.1", "agent", "1.0.0", 0)).decode())
    kv("put", "fleet/status/one", msgspec.json.encode(HostStatus(("*",), public_key=PrivateKey().public)).decode())


@pytest.mark.usefixtures("host")
def test_a_secret_stays_a_secret_until_it_is_unset(kv):
    kv("config", "set", "shop", "--secret", "PASSWORD", stdin="old")

    kv("config", "set", "shop", "PASSWORD=hunter-2", "LEVEL=info")
    assert kv("config", "show", "shop") == "LEVEL=info\nPASSWORD=(secret)\n"
    assert "hunter-2" not in kv("get", "fleet/", "--prefix")

    kv("config", "unset", "shop", "PASSWORD")
    kv("config", "set", "shop", "PASSWORD=public")
    assert kv("config", "show", "shop") == "LEVEL=info\nPASSWORD=public\n"


@pytest.mark.usefixtures("host")
def test_what_an_env_file_changes_is_encrypted(kv):
    kv("config", "set", "shop", "URL=sqlite", "LEVEL=info")
    file = "URL=postgres://shop:hunter-2@db\nLEVEL=info\n"

    kv("config", "set", "shop", "--env-file", "-", stdin=file)

    assert kv("config", "show", "shop") == "LEVEL=info\nURL=(secret)\n"
    assert "has these settings already" in kv("config", "set", "shop", "--env-file", "-", stdin=file)


@pytest.mark.usefixtures("host")
def test_kubernetes_is_not_given_a_service_without_its_secrets(kv, tmp_path):
    kv("config", "set", "shop", "--secret", "PASSWORD", stdin="old")
    kv("deploy", "shop", "--command", "serve", "--detach")
    (tmp_path / "secrets").write_text("PASSWORD=old\n")

    kv("deploy", "manifest", "shop", code=2)
    assert b"PASSWORD would be missing" in kv.output[-1]
    assert kv.json("deploy", "manifest", "shop", "--secrets", str(tmp_path / "secrets"))["items"][0]["kind"] == "Secret"


def test_a_webhook_keeps_what_is_not_given(kv):
    def stored():
        return json.loads(kv("get", "fleet/webhook/billing"))

    add = ("events", "webhook", "add", "billing", "orders")
    kv(*add, URL, "--structured", "--tries", "3", "--secret-file", "-", stdin="c2VjcmV0")
    first = stored()
    assert (first["structured"], first["tries"], first["secret"]) == (True, 3, "whsec_c2VjcmV0")

    kv(*add, f"{URL}2")
    assert stored() == first | {"url": f"{URL}2"}

    kv(*add, URL, "--binary", "--tries", "4")
    assert stored() == {"stream": "orders", "url": URL, "tries": 4, "secret": "whsec_c2VjcmV0"}


def test_a_schedule_keeps_what_is_not_given(kv):
    def add(cron, *options):
        kv("schedule", "add", "backup", cron, *options, "--", "true")
        return json.loads(kv("get", "fleet/schedule/backup"))

    first = add("@daily", "--timezone", "Europe/Berlin", "--retry", "2", "--as", "backup") | {"since_ms": 5}
    kv("put", "fleet/schedule/backup", json.dumps(first))
    assert add("@daily") == first

    hourly = add("@hourly")
    assert (hourly["timezone"], hourly["retry"], hourly["program"]["user"]) == ("Europe/Berlin", 2, "backup")
    assert hourly["since_ms"] > 5

    cleared = add("@hourly", "--timezone", "UTC", "--retry", "0", "--as", "")
    assert (cleared.keys(), cleared["program"]) == ({"cron", "program", "since_ms"}, {"command": ["true"]})


@pytest.mark.parametrize(
    "command",
    [("follow", "orders", "--limit", "1"), ("replay", "orders", "webhook/a"), ("webhook", "add", "a", "orders", URL)],
)
def test_a_position_before_dropped_events_is_refused(kv, command):
    kv("events", "webhook", "add", "a", "orders", URL)
    kv("events", "limit", "orders", "--events", "2", "--discard")
    ids = [kv("events", "publish", "orders", str(number)).strip() for number in range(4)]

    kv("events", *command, "--after", ids[0], code=7)
    assert f"its oldest event is {ids[2]}. To take what is left, start after 0".encode() in kv.output[-1]

    kv("events", *command, "--after", "0")
    kv("events", *command, "--after", ids[2])
