"""Settings: precedence of their sources, validation, and consistency with the settings table."""

import dataclasses
import json
from pathlib import Path

import pytest

from kvstore import limits
from kvstore.config import (
    SETTINGS,
    Address,
    ConfigError,
    ServerConfig,
    load,
    parse_address,
    parse_name,
    render_markdown,
)
from kvstore.config.settings import GrowingDefault

TLS_SETTINGS = {"tls_cert": "cert.pem", "tls_key": "key.pem", "tls_ca": "ca.pem"}


@pytest.fixture
def file(tmp_path: Path):
    def write(text: str) -> str:
        path = tmp_path / "kv.toml"
        path.write_text(text, encoding="utf-8")
        return str(path)

    return write


def test_default_is_a_single_node_on_loopback():
    config = load()
    assert (config.name, config.data_dir, config.cluster_token) == ("n1", "./kv-data", "")
    assert (str(config.listen), str(config.listen_peer)) == ("127.0.0.1:8480", "127.0.0.1:8481")
    assert (dict(config.peers), config.insecure_bind) == ({}, False)
    assert (config.heartbeat_ms, config.election_ms_min, config.election_ms_max) == (50, 300, 500)
    assert (config.snapshot_log_bytes, config.log_keep_bytes) == (32 << 20, 8 << 20)
    assert (config.log_level, config.log_format) == ("info", "auto")


def test_snapshot_interval_grows_only_if_it_is_not_set():
    assert load().snapshot_log_grows
    assert not load({"snapshot_log_bytes": "32MiB"}).snapshot_log_grows
    assert not load(env={"KV_SNAPSHOT_LOG_BYTES": str(32 << 20)}).snapshot_log_grows


def test_settings_table_and_config_fields_match_one_to_one():
    assert [row.name for row in SETTINGS] == [each.name for each in dataclasses.fields(ServerConfig)]


def test_flags_and_variables_are_unique():
    assert len({row.flag for row in SETTINGS}) == len({row.env for row in SETTINGS}) == len(SETTINGS)


def test_flag_wins_over_variable_over_file_over_default(file):
    path = file('[serve]\nname = "in-file"\nheartbeat_ms = 60\nelection_ms_min = 400\n')
    env = {"KV_NAME": "in-env", "KV_HEARTBEAT_MS": "70"}
    config = load({"name": "in-flag"}, env, path)

    assert config.name == "in-flag"
    assert config.heartbeat_ms == 70  # from the variable
    assert config.election_ms_min == 400  # from the file
    assert config.election_ms_max == 500  # the default


def test_omitted_flag_does_not_hide_the_variable():
    config = load({"name": None, "peers": ()}, {"KV_NAME": "n7", "KV_PEERS": "n2=127.0.0.1:1"})
    assert (config.name, dict(config.peers)) == ("n7", {"n2": Address("127.0.0.1", 1)})


def test_an_empty_variable_counts_as_absent():
    assert load(env={"KV_NAME": "", "KV_CONFIG": ""}).name == "n1"


@pytest.mark.parametrize(
    "variable",
    ["KV_ENCRYPTION_KEY_FILE", "KV_ENCRYPTION_KEY_COMMAND", "KV_TLS_CERT", "KV_TLS_CLIENT_CA", "KV_TLS_CLIENT_AUTH",
     "KV_AUTH_REQUIRED", "KV_METRICS_PRIVATE", "KV_ALLOWED_HOSTS", "KV_AUDIT_LOG", "KV_BACKUP_DIR"],
)  # fmt: skip
def test_empty_variable_that_leaves_a_protection_off_is_refused(variable):
    with pytest.raises(ConfigError, match=f"^{variable}: is empty.*unset it"):
        load(env={variable: ""})


def test_variable_may_be_empty_if_its_protection_is_on_anyway(file):
    assert load(env={"KV_ENCRYPTION_KEY_FILE": "", "KV_ENCRYPTION_KEY_COMMAND": "cat keys"}).encryption_key_command
    assert load({"auth_required": True}, {"KV_AUTH_REQUIRED": ""}).auth_required
    assert load({}, {"KV_AUDIT_LOG": ""}, file('[serve]\naudit_log = "audit"\n')).audit_log


def test_the_variable_kv_config_names_the_file_and_the_flag_overrules_it(file, tmp_path):
    other = tmp_path / "other.toml"
    other.write_text('[serve]\nname = "other"\n')
    path = file('[serve]\nname = "first"\n')
    assert load(env={"KV_CONFIG": path}).name == "first"
    assert load({}, {"KV_CONFIG": path}, str(other)).name == "other"


def test_other_tables_of_the_file_are_left_alone(file):
    assert load(path=file('[profile.home]\nendpoints = "x"\n[serve]\nname = "n3"\n')).name == "n3"


@pytest.mark.parametrize(
    "given",
    [("n3=[::1]:7", "n2=10.0.0.2:8481"), "n3=[::1]:7, n2=10.0.0.2:8481", ["n2=10.0.0.2:8481", "n3=[::1]:7"]],
    ids=["repeated flag", "comma list", "toml list"],
)
def test_peers_are_read_from_a_repeated_flag_a_comma_list_and_a_toml_list(given):
    config = load({"peers": given})
    assert list(config.peers.items()) == [("n2", Address("10.0.0.2", 8481)), ("n3", Address("::1", 7))]


@pytest.mark.parametrize(
    ("text", "size"), [("65536", 65536), ("64KiB", 65536), ("64 kib", 65536), ("1GiB", 1 << 30), (4096, 4096)]
)
def test_sizes_are_bytes_or_have_a_binary_unit(text, size):
    assert load({"snapshot_log_bytes": text}).snapshot_log_bytes == size


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("127.0.0.1:8480", "127.0.0.1", 8480),
        ("[::1]:1", "::1", 1),
        ("[fe80::1%eth0]:65535", "fe80::1%eth0", 65535),
        ("db-1.example.org:80", "db-1.example.org", 80),
        ("my_container:80", "my_container", 80),
    ],
)
def test_address_round_trips(text, host, port):
    assert parse_address(text) == (host, port)
    assert str(parse_address(text)) == text


@pytest.mark.parametrize(
    "text",
    ["", "localhost", ":80", "h:", "h:0", "h:65536", "h:+1", "h:\u0661", "::1:80", "[::1]", "[h]:80", "[]:80", "a b:80",
     "1.2.3:80", "256.1.1.1:80", "-h:80", "h..x:80", "h:80/", "http://h:80", "h" * 254 + ":80"],
)  # fmt: skip
def test_invalid_address_is_refused(text):
    with pytest.raises(ValueError, match=r"is not|has"):
        parse_address(text)


@pytest.mark.parametrize("text", ["n", "0", "n1", "a.b_c-d", "x" * limits.NAME_CHARS_MAX])
def test_valid_node_names_are_accepted(text):
    assert parse_name(text) == text


@pytest.mark.parametrize(
    "text", ["", "N1", "-a", ".a", "_a", "a b", "a/b", "a=b", "ä", "n1\n", "x" * (limits.NAME_CHARS_MAX + 1)]
)
def test_invalid_node_name_is_refused(text):
    with pytest.raises(ValueError, match="is not a node name"):
        parse_name(text)


@pytest.mark.parametrize(
    ("host", "loopback"),
    [("127.0.0.1", True), ("127.9.9.9", True), ("::1", True), ("::ffff:127.0.0.1", True), ("localhost", True),
     ("LOCALHOST", True), ("0.0.0.0", False), ("::", False), ("10.0.0.1", False), ("::ffff:10.0.0.1", False),
     ("example.org", False)],
)  # fmt: skip
def test_local_only_addresses_are_recognized(host, loopback):
    assert Address(host, 1).is_loopback is loopback


@pytest.mark.parametrize("setting", ["listen", "listen_redis", "listen_etcd", "listen_peer"])
def test_publicly_reachable_address_needs_insecure_bind(setting):
    with pytest.raises(ConfigError, match=rf"^{setting}: 0\.0\.0\.0:9 can be reached .* without TLS .*insecure_bind"):
        load({setting: "0.0.0.0:9"})
    assert getattr(load({setting: "0.0.0.0:9", "insecure_bind": True}), setting) == ("0.0.0.0", 9)
    assert getattr(load({setting: "0.0.0.0:9", **TLS_SETTINGS}), setting) == ("0.0.0.0", 9)


def test_error_for_a_public_address_gives_reason_and_remedies():
    with pytest.raises(ConfigError) as raised:
        load({"listen": "0.0.0.0:9"})
    for word in ("read and change every key", "loopback", "tls_cert", "kv cert", "--insecure-bind"):
        assert word in str(raised.value)


@pytest.mark.parametrize("missing", ["tls_cert", "tls_key", "tls_ca"])
def test_tls_takes_certificate_key_and_ca_together(missing):
    assert load(TLS_SETTINGS).tls
    assert not load().tls
    with pytest.raises(ConfigError, match=f"^{missing}: is missing"):
        load({name: path for name, path in TLS_SETTINGS.items() if name != missing})


def test_ineffective_or_contradictory_tls_settings_are_refused():
    with pytest.raises(ConfigError, match="^tls_client_ca: has no effect without"):
        load({"tls_client_ca": "ca.pem"})
    with pytest.raises(ConfigError, match="^join: http://a:1 does not use TLS"):
        load({**TLS_SETTINGS, "join": "http://a:1"})
    with pytest.raises(ConfigError, match="tls_client_auth"):
        load({**TLS_SETTINGS, "tls_client_auth": "maybe"})
    with pytest.raises(ConfigError, match="tls_version_min"):
        load({**TLS_SETTINGS, "tls_version_min": "1.1"})
    assert load(TLS_SETTINGS).tls_version_min == "1.3"


@pytest.mark.parametrize("client_auth", ["optional", "none"])
@pytest.mark.parametrize("setting", ["listen", "listen_redis", "listen_sentinel", "listen_etcd"])
def test_client_port_on_the_network_needs_more_than_tls(setting, client_auth):
    given = {**TLS_SETTINGS, "tls_client_auth": client_auth, "listen_redis": "127.0.0.1:8", setting: "0.0.0.0:9"}
    config = load(given)  # as a restore does

    with pytest.raises(ConfigError, match=rf"^{setting}: 0\.0\.0\.0:9 .*first create its users and run"):
        config.check_client_access()

    for remedy in ({"auth_required": True}, {"tls_client_auth": "required"}, {"insecure_bind": True}):
        load(given | remedy).check_client_access()


def test_peer_port_on_the_network_needs_only_tls():
    load({**TLS_SETTINGS, "listen_peer": "0.0.0.0:9"}).check_client_access()


def test_redis_listener_is_off_by_default():
    assert load().listen_redis is None
    assert load({"listen_redis": ""}).listen_redis is None
    assert str(load({}, {"KV_LISTEN_REDIS": "[::1]:0"}).listen_redis) == "[::1]:0"


def test_peer_addresses_need_no_insecure_bind():
    assert load({"peers": ["n2=10.0.0.2:1"]}).peers["n2"].host == "10.0.0.2"


def test_hosts_and_origins_are_kept_as_browsers_write_them():
    given = {"allowed_hosts": "KV.example, kv", "allowed_origins": ["https://Dash.example:443/", "http://[::1]:3000"]}
    config = load(given)
    assert config.allowed_hosts == ("kv.example", "kv")
    assert config.allowed_origins == ("https://dash.example", "http://[::1]:3000")
    assert load({}).allowed_hosts == load({}).allowed_origins == ()


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({"heartbeat_ms": "100"}, r"election_ms_min: 300 ms is not more than three heartbeats \(3 \* 100 ms\)"),
        ({"election_ms_max": "300"}, r"election_ms_max: 300 ms is not above election_ms_min \(300 ms\)"),
        ({"heartbeat_ms": "abc"}, r"heartbeat_ms \(from --heartbeat-ms\): 'abc' is not a whole number of milliseconds"),
        ({"heartbeat_ms": "1KiB"}, r"heartbeat_ms .*'1KiB' is not a whole number of milliseconds"),
        ({"heartbeat_ms": "0"}, r"heartbeat_ms .*0 is outside 5\.\.10000 milliseconds"),
        ({"snapshot_log_bytes": "1.5MiB"}, r"snapshot_log_bytes .*'1\.5MiB' is not a whole number of bytes"),
        ({"snapshot_log_bytes": "9" * 18 + "GiB"}, r"snapshot_log_bytes .*is outside"),
        ({"name": "N1"}, r"name \(from --name\): 'N1' is not a node name"),
        ({"data_dir": ""}, r"data_dir .*is not a directory"),
        ({"listen_peer": "127.0.0.1:0"}, r"listen_peer .*port outside 1\.\.65535"),
        ({"listen_redis": "6379"}, r"listen_redis .*'6379' is not HOST:PORT"),
        ({"listen_redis": "127.0.0.1:8480"}, r"listen_redis: 127\.0\.0\.1:8480 is the address of the HTTP API"),
        (
            {"listen_redis": "127.0.0.1:2379", "listen_etcd": "127.0.0.1:2379"},
            r"listen_etcd: 127\.0\.0\.1:2379 is the address of listen_redis",
        ),
        (
            {"listen_redis": "127.0.0.1:1", "peers": ["n2=127.0.0.1:1"]},
            r"listen_redis: 127\.0\.0\.1:1 is the peer address of n2",
        ),
        ({"log_level": "loud"}, r"log_level .*'loud' is not one of debug, info, warning, error"),
        ({"log_format": "xml"}, r"log_format .*'xml' is not one of auto, json, console"),
        ({"allowed_hosts": "kv.example, http://kv"}, r"allowed_hosts .*'http://kv' is not the name of a host"),
        ({"allowed_hosts": "kv.example:80"}, r"allowed_hosts .*'kv\.example:80' is not the name of a host"),
        ({"allowed_origins": "*"}, r"allowed_origins .*'\*' is not an origin like https://dash\.example"),
        ({"allowed_origins": "null"}, r"allowed_origins .*'null' is not an origin"),
        ({"allowed_origins": "https://a.example/page"}, r"allowed_origins .*is not an origin"),
        ({"peers": ["127.0.0.1:1"]}, r"peers \(from --peer\): '127\.0\.0\.1:1' is not NAME=HOST:PORT"),
        ({"peers": ["n2=127.0.0.1:1", "n2=127.0.0.1:2"]}, r"peers .*n2 is named twice"),
        ({"peers": ["n2=127.0.0.1:1", "n3=127.0.0.1:1"]}, r"peers: n3 has the peer address 127\.0\.0\.1:1 of n2"),
        ({"peers": ["n1=a:1"], "advertise_peer": "b:1"}, r"advertise_peer: differs from this node's entry in peers"),
        ({"peers": ["n1=a:1", "n2=a:1"]}, r"peers: n2 has the peer address a:1 of this node"),
        ({"advertise_redis": "a"}, r"advertise_redis: has no effect without listen_redis"),
        ({"peers": ["n2=127.0.0.1:8481"]}, r"peers: n2 has the peer address 127\.0\.0\.1:8481 of this node \(n1\)"),
        ({"peers": ["n2=127.0.0.1:1"], "listen": "127.0.0.1:8481"}, r"listen: .* is the peer address of this node"),
        ({"peers": [f"p{i}=127.0.0.1:{i}" for i in range(1, 16)]}, r"peers: 15 others, but .* at most 15 members"),
    ],
    ids=lambda value: ",".join(value) if isinstance(value, dict) else None,
)  # fmt: skip
def test_invalid_setting_is_named_with_its_source(flags, message):
    with pytest.raises(ConfigError, match="^" + message) as caught:
        load(flags)
    assert caught.value.exit_code == 2


def test_a_bad_variable_and_a_bad_file_are_named(file):
    with pytest.raises(
        ConfigError, match=r"^insecure_bind \(from KV_INSECURE_BIND\): 'maybe' is neither true nor false"
    ):
        load(env={"KV_INSECURE_BIND": "maybe"})

    path = file("[serve]\nlisten = 80\n")
    with pytest.raises(ConfigError, match=r"^listen \(from .*kv\.toml\): 80 is not text"):
        load(path=path)


@pytest.mark.parametrize("value", ["false", "0", "[]", "true", '["echo", "secret"]'])
def test_key_command_that_is_not_text_is_refused_without_being_shown(file, value):
    with pytest.raises(ConfigError, match=r"kv\.toml\): is not a command with its arguments$"):
        load(path=file(f"[serve]\nencryption_key_command = {value}\n"))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[serve]\nheartbeat = 5\n", "no such setting: heartbeat. Did you mean heartbeat_ms?"),
        ("[serve]\nzzz = 5\n", "no such setting: zzz$"),
        ('name = "n1"\n', r"name is outside of the table \[serve\]"),
        ("[[serve]]\n", "serve is not a table"),
        ('[server]\nname = "n1"\n', r"no such table: \[server\]. Did you mean \[serve\]\?"),
        ('[serve]\nname = "n1"\n[Serve]\nlisten = "x"\n', r"\[Serve\]. Did you mean \[serve\]\?"),
        ('[clients]\nendpoints = "x"\n', r"\[clients\]. Did you mean \[client\]\?"),
        ('[node]\nname = "n1"\n', r"has \[node\], but no \[serve\]"),
        ('[serve]\n[peers]\nn2 = "x"\n', r"peers is outside of the table \[serve\]"),
        ("serve", "not TOML"),
        ("[serve]\nheartbeat_ms = true\n", "True is not a whole number"),
        ("[serve]\nheartbeat_ms = 5.0\n", "5.0 is not a whole number"),
        ("[serve]\npeers = {n2 = 1}\n", "is not a list of NAME=HOST:PORT"),
        ("[serve]\npeers = [2]\n", "2 is not text"),
    ],
)
def test_a_file_with_a_mistake_is_refused(file, text, message):
    with pytest.raises(ConfigError, match=message):
        load(path=file(text))


@pytest.mark.parametrize(("typo", "suggestion"), [("KV_PEER", "KV_PEERS"), ("KV_DATADIR", "KV_DATA_DIR")])
def test_misspelled_variable_is_refused(typo, suggestion):
    with pytest.raises(ConfigError, match=f"{typo}: no such variable. Did you mean {suggestion}\\?"):
        load(env={typo: "x"})
    assert load(env={typo: ""}) == load()


def test_unrelated_variables_are_ignored():
    others = (
        "ENDPOINTS KEY CERT CACERT TOKEN TOKEN_FILE USER PASSWORD PASSWORD_FILE TIMEOUT OUTPUT CLUSTER_DIR LOCK_KEY"
    )
    services = "SERVICE_HOST SERVICE_PORT PORT PORT_8480_TCP PORT_8480_TCP_ADDR"  # Kubernetes gives them to a pod
    assert load(env={f"KV_{name}": "x" for name in f"{others} {services}".split()}) == load()


def test_missing_file_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="No such file"):
        load(path=str(tmp_path / "none.toml"))


def test_the_token_is_never_shown():
    assert "hush" not in repr(load({"cluster_token": "hush"}))
    with pytest.raises(ConfigError) as caught:
        load({"cluster_token": "hush\x07"})
    assert "hush" not in str(caught.value)


def test_token_can_be_read_from_a_file(tmp_path):
    path = tmp_path / "token"
    path.write_text("hush\nand more\n")
    for config in (load({"cluster_token_file": str(path)}), load(env={"KV_CLUSTER_TOKEN_FILE": str(path)})):
        assert config.cluster_token == "hush"
        assert "hush" not in repr(config)

    with pytest.raises(ConfigError, match="give one of them"):
        load({"cluster_token_file": str(path), "cluster_token": "other"})

    for text, message in (("", "is empty"), ("hush\x07", "printable"), (None, "No such file")):
        if text is None:
            path.unlink()
        else:
            path.write_text(text)
        with pytest.raises(ConfigError, match=f"^cluster_token_file: .*{message}") as caught:
            load({"cluster_token_file": str(path)})
        assert "hush" not in str(caught.value)


def test_config_is_immutable():
    config = load({"peers": ["n2=127.0.0.1:1"]})
    with pytest.raises(dataclasses.FrozenInstanceError):
        config.name = "n2"  # type: ignore[misc]
    with pytest.raises(TypeError):
        config.peers["n3"] = Address("h", 1)  # type: ignore[index]


def test_the_example_file_of_the_page_is_accepted(file):
    config = load(path=file(render_markdown().split("```toml\n")[1].split("```")[0]))
    assert (set(config.peers), config.peers_fixed, config.data_bytes_max) == ({"n2", "n3"}, True, 2 << 30)


def test_a_file_with_the_default_of_every_setting_changes_nothing(file):
    fixed = [row for row in SETTINGS if not isinstance(row.default, GrowingDefault)]
    text = "".join(f"{row.name} = {json.dumps(row.default)}\n" for row in fixed)
    config = load(path=file(f"[serve]\n{text}"))
    assert config.snapshot_log_grows
    assert config == load()


def test_the_page_names_every_flag_and_variable():
    page = render_markdown()
    assert [row.name for row in SETTINGS if f"`{row.flag}" not in page or f"`{row.env}`" not in page] == []


@pytest.mark.parametrize("row", [row for row in SETTINGS if row.kind in ("DIR", "FILE")], ids=lambda row: row.name)
def test_every_path_expands_the_home_directory(row, monkeypatch):
    monkeypatch.setenv("HOME", "/srv/ada")
    assert (row.parse("~/kv"), row.parse("./~")) == ("/srv/ada/kv", "./~")
    with pytest.raises(ValueError, match="unknown home directory"):
        row.parse("~no-such-user/kv")


@pytest.mark.parametrize(
    ("written", "advice"),
    [("2GB", "2GiB"), ("512m", "512MiB"), ("1.5 GiB", "1536MiB"), ("1Ti", "1024GiB"), ("lots", "KiB, MiB and GiB")],
)
def test_a_size_in_another_unit_suggests_the_accepted_form(written, advice):
    with pytest.raises(ConfigError, match=advice):
        load({"data_bytes_max": written})
