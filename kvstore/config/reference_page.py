"""Generates docs/reference/configuration.md from the table of settings."""

from kvstore import limits
from kvstore.config.loading import FILE_ENV, FILE_TABLE
from kvstore.config.settings import SETTINGS, GrowingDefault, Setting

_PAGE = """\
# Configuration

<!-- Made by `make generate`; do not edit. -->

Every setting of `kv serve` can be given as a flag, as an environment variable, or in a TOML file under `[serve]`,
where its key is its name. The flag wins over the variable, the variable over the file, the file over the default; an
empty variable counts as absent, but is refused if that leaves a protection off, such as encryption, TLS, auth or
backups. The file is named by `--config FILE` or `{file_env}`. A setting that cannot be used
ends `kv serve` with exit code 2 and a message that says which, where it was given and what is expected.

Sizes may be written with `KiB`, `MiB` or `GiB`. Addresses are `HOST:PORT`, or `[::1]:PORT` for IPv6. Node names are 1
to {name_chars} of `a-z 0-9 _ . -` with a letter or digit first. A path may begin with `~`.
A listener on `[::]` accepts only IPv6, and one on `0.0.0.0` only IPv4.

Each port has an address to listen on and one to advertise, which members and clients are given. On a host of its own,
a node listens on `0.0.0.0` and has its host name in `peers`; every port then advertises that name.

| name | flag | variable | default | meaning |
|---|---|---|---|---|
{rows}

What must fit together:

- `election_ms_min` is more than three times `heartbeat_ms`, and `election_ms_max` is above `election_ms_min`.
- `peers` gives each node an address of its own, and has at most {peers_max} other nodes.
- The founders of a cluster have the same names in `peers`, and the same `cluster_token`. Without a token they need
  the same addresses, too, unless each has `peers_fixed` or advertises `0.0.0.0`.
- `listen`, `listen_redis`, `listen_sentinel`, `listen_etcd` and the peer addresses are addresses of their own.
- `tls_cert`, `tls_key` and `tls_ca` are given together or not at all. They are read again when their content changes,
  and on SIGHUP ([TLS](../operations/tls.md)).
- Without TLS, `listen` and all `listen_*` settings are loopback addresses unless `insecure_bind`
  is true. With TLS, a client listener on another address needs `auth_required`, `tls_client_auth = "required"`
  or `insecure_bind`.

## As a file

```toml
[{table}]
{example}
```

## For clients

The table `[client]` of the file that `KV_CONFIG` names is a profile: every other command of `kv` reads it, and so does
`Client.from_env()`. Its keys are `endpoints` (a list), `timeout` in seconds, `level`, `output`, `cacert`, `cert`,
`key`, and either `user` with `password_file` or `password`, or `token_file` or `token`. A relative path starts at the
profile's folder; a file that exists only in the working directory is found there.

`level` and `KV_LEVEL` apply only to `kv put`, `kv get` and `kv delete`, unless `--level` or the level of `kv shell` is
set. Other commands and Python programs ignore them.

```toml
[client]
endpoints = ["https://kv1.example:8480", "https://kv2.example:8480"]
cacert = "ca.pem"
user = "app"
password_file = "app.password"
```

`KV_URL` holds the same in one line: `kvs://app:PASSWORD@kv1.example,kv2.example:8480?cacert=/etc/kv/ca.pem`, or
`kv://` without TLS. Its parameters are `cacert`, `cert`, `key`, `password_file`, `token`, `token_file` and `timeout`.
Percent-encode special characters.

A flag wins over the variable (`KV_` and the key in upper case), the variable over `KV_URL`, and that over the profile.
The first of them with a user or a token decides the identity; a password is never taken from one that names another
user.
"""


def render_markdown() -> str:
    """The text of docs/reference/configuration.md."""
    rows = []
    for row in SETTINGS:
        usage = row.flag if row.is_switch else f"{row.flag} {row.kind}"
        usage = usage.replace("|", r"\|")  # a bar would end the table's cell
        rows.append(f"| `{row.name}` | `{usage}` | `{row.env}` | {_default_text(row)} | {row.help} |")

    return _PAGE.format(
        file_env=FILE_ENV,
        name_chars=limits.NAME_CHARS_MAX,
        peers_max=limits.MEMBERS_MAX - 1,
        table=FILE_TABLE,
        rows="\n".join(rows),
        example="\n".join(_example(row) for row in SETTINGS),
    )


def _default_text(row: Setting) -> str:
    if row.default in ((), ""):
        return "none"
    text = str(row.default).lower() if row.is_switch else str(row.default)
    if row.unit == "bytes" and isinstance(row.default, int):
        return f"`{row.default >> 20}MiB`"
    return f"`{text}`" + (f" {row.unit}" if row.unit else "")


def _example(row: Setting) -> str:
    if row.repeatable:
        return f'{row.name} = ["n2=127.0.0.1:8581", "n3=127.0.0.1:8681"]'
    if isinstance(row.default, GrowingDefault):
        return f"# {row.name} = {row.default}"
    if isinstance(row.default, str):
        return f'{row.name} = "{row.default}"'
    return f"{row.name} = {str(row.default).lower()}"
