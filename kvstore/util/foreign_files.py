"""Recognizes the data files of other stores, and says how to bring their data over. Only their servers read them."""

import os
import re
import shlex
from textwrap import indent
from typing import Final, NamedTuple

HEAD_BYTES: Final = 512
"""How much of a file `recognize` needs."""

_RDB: Final = re.compile(rb"(REDIS\d{4}|VALKEY\d{3})[\xf0-\xff]")
# Commands; the manifest of a directory of files; or the snapshot that the commands continue.
_APPEND_ONLY: Final = re.compile(
    rb"(#TS:\d+\r\n)?\*\d+\r\n\$\d+\r\n|file \S+ seq \d+ type [bih]|(REDIS|VALKEY).*aof-(base|preamble)\xc0\x01", re.S
)
_BBOLT: Final = re.compile(rb".{16}\xed\xda\x0c\xed", re.S)

# The commands run in a subshell, whose `exit`, traps and variables leave the user's shell alone.
# The process id shows that the server on the port is the one that was started here.
_REDIS_COMMANDS: Final = """\
unset REDISCLI_AUTH
{product}-server --bind 127.0.0.1 --port 6390 --save '' {options} &
pid=$!
trap 'kill $pid; wait' EXIT
ask() {{ {product}-cli -p 6390 "$@"; }}
until ask info | grep -qw process_id:$pid && ask ping | grep -q PONG; do kill -0 $pid || exit; sleep 1; done
for db in $(ask info keyspace | grep -o '^db[0-9]*' || echo db0); do
  kv import redis://127.0.0.1:6390/${{db#db}} || exit
done"""
# etcd listens on Unix sockets in a new folder, so no other server can answer.
# Both programs refuse an option that a variable also sets, as after `kv cluster env`.
_ETCD_COMMANDS: Final = """\
unset ETCDCTL_ENDPOINTS $(env | grep -o '^ETCD[A-Z0-9_]*')
dir=$(mktemp -d "$PWD/restored.XXXXXX") && cd "$dir" || exit
trap 'rm -r "$dir"' EXIT
"$(command -v etcdutl || echo etcdctl)" snapshot restore {path} --data-dir data || exit
etcd --data-dir data --listen-client-urls unix://client:0 --advertise-client-urls unix://client:0 \\
  --listen-peer-urls unix://peer:0 &
pid=$!
trap 'kill $pid; wait; rm -r "$dir"' EXIT
until [ -S client:0 ]; do kill -0 $pid || exit; sleep 1; done
etcdctl --endpoints unix://client:0 --command-timeout 10m get --prefix '' -w json > keys.json || exit
cd .. && kv import --skip-leased "$dir/keys.json"\
"""


class ForeignFile(NamedTuple):
    """What a file is, and the instructions for importing it, with shell commands on the further lines."""

    kind: str
    advice: str


def recognize(head: bytes, path: str) -> ForeignFile | None:
    """The kind of the file at `path` that begins with `head`; None if it is not known."""
    product = "valkey" if b"valkey-ver" in head[:HEAD_BYTES] else "redis"
    if _APPEND_ONLY.match(head, endpos=HEAD_BYTES):
        return _with_commands(
            "an append-only file of Redis or Valkey",
            "In a copy of its whole data directory, run this to import every database from a temporary server",
            _REDIS_COMMANDS.format(product=product, options="--appendonly yes"),
        )
    if _RDB.match(head):
        directory, name = map(shlex.quote, os.path.split(os.path.abspath(path)))
        return _with_commands(
            "an RDB file of Redis or Valkey",
            "Run this to import every database from a temporary server",
            _REDIS_COMMANDS.format(product=product, options=f"--dir {directory} --dbfilename {name}"),
        )
    if _BBOLT.match(head):
        return _with_commands(
            "a snapshot of etcd",
            "Run this to import its keys from a temporary server",
            _ETCD_COMMANDS.format(path=shlex.quote(os.path.abspath(path))),
        )
    return None


def _with_commands(kind: str, instruction: str, commands: str) -> ForeignFile:
    subshell = f"(\n{indent(commands, '  ')}\n)"
    return ForeignFile(kind, f"{instruction}:\n{indent(subshell, '    ')}")
