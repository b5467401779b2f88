"""The addresses that nodes listen on and advertise, one member list shared by all nodes, and host names that resolve to
loopback.
"""

import random

import pytest
from structlog.testing import capture_logs

from kvstore.config import ConfigError, load
from kvstore.node.base.directory import bootstrap_of, cluster_id_of, open_directory
from kvstore.runtime import reachability
from kvstore.storage.disk import OsDisk

NAMES = ("n1", "n2", "n3")
MEMBERS = [f"n{number}=kv{number}:8481" for number in (1, 2, 3)]
ALL_INTERFACES = {
    "listen": "0.0.0.0:8480",
    "listen_peer": "0.0.0.0:8481",
    "listen_redis": "0.0.0.0:6379",
    "listen_etcd": "[::]:2379",
    "insecure_bind": True,
}


def other_members(name):
    return [member for member in MEMBERS if not member.startswith(name)]


def cluster_id(settings):
    return cluster_id_of(bootstrap_of(load(settings)), random.Random(0))


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        pytest.param({"peers": MEMBERS}, "kv1:8480 kv1:8481 kv1:6379 kv1:2379", id="from the members"),
        pytest.param({"advertise": "kv1"}, "kv1:8480 kv1:8481 kv1:6379 kv1:2379", id="one host"),
        pytest.param(
            {"advertise": "[2001:db8::1]:443", "peers": MEMBERS},
            "[2001:db8::1]:443 kv1:8481 [2001:db8::1]:6379",
            id="ipv6 with a port",
        ),
        pytest.param(
            {"advertise_peer": "a:1", "advertise_redis": "b", "advertise_etcd": "c:3"},
            "a:8480 a:1 b:6379 c:3",
            id="each protocol",
        ),
        pytest.param(
            {"peers": MEMBERS, "listen_redis": "127.0.0.1:6379"},
            "kv1:8480 kv1:8481 127.0.0.1:6379 kv1:2379",
            id="redis on loopback",
        ),
        pytest.param(
            {"listen": "10.0.0.1:80", "listen_peer": "10.0.0.1:81", "advertise": "nat"},
            "nat:80 nat:81",
            id="behind nat",
        ),
        pytest.param(
            {"listen_peer": "kv1:8481", "peers": other_members("n1")}, "kv1:8480 kv1:8481", id="from the peer port"
        ),
        pytest.param({"listen_peer": "127.0.0.1:8481"}, "0.0.0.0:8480 127.0.0.1:8481", id="no own name"),
    ],
)
def test_each_port_advertises_an_address_of_its_own(settings, expected):
    config = load(ALL_INTERFACES | settings)
    assert " ".join(str(config.advertised(protocol)) for protocol in config.listeners).startswith(expected)


def test_port_zero_advertises_the_bound_port_unless_one_is_given():
    assert load({"listen": "127.0.0.1:0", "advertise": "a"}).advertised("http", 5000) == ("a", 5000)
    assert load({"listen": "127.0.0.1:0", "advertise": "a:80"}).advertised("http", 5000) == ("a", 80)


@pytest.mark.parametrize("value", ["0.0.0.0", "[::]:80", "https://kv1", "kv1:0", "::1", 7])
def test_an_address_that_cannot_be_dialed_is_not_advertised(value):
    with pytest.raises(ConfigError, match="advertise"):
        load({"advertise": value})


def test_shared_member_list_gives_the_same_cluster_id_as_separate_lists():
    shared = {cluster_id(ALL_INTERFACES | {"name": name, "peers": MEMBERS}) for name in NAMES}
    assert shared == {cluster_id({"listen_peer": "kv1:8481", "peers": other_members("n1"), "insecure_bind": True})}
    assert list(load(ALL_INTERFACES | {"name": "n2", "peers": [",".join(MEMBERS)]}).peers) == ["n1", "n3"]


def test_nodes_listening_on_every_interface_form_one_cluster():
    assert len({cluster_id(ALL_INTERFACES | {"name": name, "peers": other_members(name)}) for name in NAMES}) == 1


def test_nodes_behind_tunnels_form_one_cluster():
    def tunnels(name):
        return [f"{other}=127.0.0.1:90{name[1]}{other[1]}" for other in NAMES if other != name]

    assert len({cluster_id({"name": name, "peers": tunnels(name), "peers_fixed": True}) for name in NAMES}) == 1


def test_a_token_that_is_corrected_before_the_first_election_takes_effect(tmp_path):
    for token in ("mistyped", "right"):
        settings = ALL_INTERFACES | {"peers": MEMBERS, "cluster_token": token}
        bootstrap = bootstrap_of(load(settings))
        opened = open_directory(OsDisk(), str(tmp_path), bootstrap, random.Random(1), segment_bytes=1 << 20)
        opened.journal.close()
        opened.hints.close()
        assert opened.identity.cluster_id == cluster_id(settings)


@pytest.fixture
def debian_hosts(monkeypatch):
    async def resolve(host):
        return {"kv1": ["127.0.1.1"], "kv2": ["192.0.2.2"], "kv3": [], "local": ["127.0.0.2"]}.get(host, [host])

    monkeypatch.setattr(reachability, "_resolve", resolve)


@pytest.mark.parametrize(
    "members",
    [{"peers": MEMBERS}, {"peers": other_members("n1")}, {"join": "http://kv3:1,http://kv2:1"}],
    ids=["all members", "other members", "join"],
)
async def test_a_peer_port_on_a_loopback_name_is_refused_if_members_are_remote(debian_hosts, members):
    with pytest.raises(ConfigError, match=r"kv1 is 127\.0\.1\.1 .*/etc/hosts.* 0\.0\.0\.0:8481"):
        await reachability.check(load({"listen_peer": "kv1:8481", "insecure_bind": True, **members}))


@pytest.mark.parametrize(
    ("settings", "warnings"),
    [
        pytest.param({}, [], id="defaults"),
        pytest.param(ALL_INTERFACES | {"peers": MEMBERS}, [], id="all interfaces"),
        pytest.param({"listen": "kv1:8480"}, ["listens_on_loopback"], id="http on loopback"),
        pytest.param(
            {"listen_peer": "kv1:8481", "peers": ["n2=local:8481"]}, ["listens_on_loopback"], id="all on loopback"
        ),
        pytest.param({"peers": MEMBERS}, ["listens_on_loopback"], id="remote members"),
        pytest.param(
            ALL_INTERFACES | {"peers": other_members("n1")}, ["own_address_unknown"], id="own address unknown"
        ),
    ],
)
async def test_addresses_that_may_work_get_a_warning(debian_hosts, settings, warnings):
    with capture_logs() as logged:
        await reachability.check(load({"insecure_bind": True} | settings))
    assert [line["event"] for line in logged] == warnings
