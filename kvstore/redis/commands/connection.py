"""Commands about the connection itself."""

import asyncio
from itertools import islice
from typing import Final

from kvstore import limits
from kvstore.auth import Caller, tokens
from kvstore.errors import Unauthenticated
from kvstore.model import permissions
from kvstore.model.primitives import Level
from kvstore.redis.command import Client, Command, Session, integer, options, upper
from kvstore.redis.commands.rows import NO_KEYS
from kvstore.redis.transactions.view import View
from kvstore.redis.wire.error_replies import CommandError, syntax_error, too_large, wrong_number
from kvstore.redis.wire.replies import NO_REPLY, OK, RESP2, RESP3, Reply, Simple, Text

# What a client says about itself and its connection.

REDIS_VERSION: Final = "7.0.0"
"""The version of Redis whose commands are followed; clients use it to decide what to send."""

_NO_PASSWORD: Final = (
    "AUTH <password> called without any password configured for the default user. Are you sure your configuration is "
    "correct?"
)
_WRONG_PASSWORD: Final = "invalid username-password pair or user is disabled."
_DEFAULT_USER: Final = "default"
_PONG: Final = Simple(b"PONG")
_HELLO_OPTION_VALUES: Final = {"AUTH": 2, "SETNAME": 1}  # how many values follow each option


def ping(client: Client, arguments: list[bytes]) -> Reply:
    """PING [message]"""
    if len(arguments) > 2:
        raise wrong_number("ping")
    if client.session.listens_only:
        return [b"pong", arguments[1] if len(arguments) == 2 else b""]
    return arguments[1] if len(arguments) == 2 else _PONG


def pure_ping(view: View, arguments: list[bytes]) -> Reply:
    """PING in a transaction."""
    if len(arguments) > 2:
        raise wrong_number("ping")
    return arguments[1] if len(arguments) == 2 else _PONG


def echo(client: Client, arguments: list[bytes]) -> Reply:
    """ECHO message"""
    return arguments[1]


def pure_echo(view: View, arguments: list[bytes]) -> Reply:
    """ECHO in a transaction."""
    return arguments[1]


async def auth(client: Client, arguments: list[bytes]) -> Reply:
    """AUTH [username] password, or AUTH [username] token"""
    if len(arguments) > 3:
        raise syntax_error()
    user = arguments[1] if len(arguments) == 3 else None
    await _authenticate(client, user, arguments[-1])
    return OK


async def _authenticate(client: Client, user: bytes | None, secret: bytes) -> None:
    """Credentials are checked also while auth is disabled, so that clients can have them before it is enabled.

    Raises CommandError (WRONGPASS), or Overloaded for too many tries.
    """
    authenticator = client.services.authenticator
    try:
        user_name = _DEFAULT_USER if user is None else user.decode()
        caller = await _caller(client, user_name, secret.decode())
    except Unauthenticated, UnicodeDecodeError:
        is_default_user_open = not authenticator.enabled and _DEFAULT_USER not in authenticator.store.auth.users
        if is_default_user_open:
            if user is None:
                raise CommandError(_NO_PASSWORD) from None
            if user == _DEFAULT_USER.encode():
                return  # as in Redis, whose default user then takes any password
        authenticator.denied_total += 1
        raise CommandError(_WRONG_PASSWORD, "WRONGPASS") from None
    client.session.login.set_caller(caller)


async def _caller(client: Client, user: str, secret: str) -> Caller:
    """The caller whom `secret`, a password or a token, identifies. Raises Unauthenticated.

    With a token, `user` must be its owner or `default`, the name that clients send when they have none.
    """
    authenticator = client.services.authenticator
    if user == _DEFAULT_USER or secret.startswith(tokens.PREFIX):
        try:
            caller = authenticator.authenticate_token(secret)
        except Unauthenticated:
            may_be_password = user == _DEFAULT_USER and user in authenticator.store.auth.users
            if not may_be_password:
                raise
        else:
            if user not in (_DEFAULT_USER, caller.user):
                raise Unauthenticated("the token belongs to another user")
            return caller

    return await authenticator.authenticate_password(
        user, secret, client.session.login.address, limits.REDIS_COMMAND_S_MAX
    )


def database_number(written: bytes) -> int:
    """Parse the argument of SELECT. Raises CommandError."""
    database = integer(written)
    if not 0 <= database < limits.REDIS_DATABASES:
        raise CommandError("DB index is out of range")
    return database


def select(client: Client, arguments: list[bytes]) -> Reply:
    """SELECT index"""
    client.session.select(database_number(arguments[1]))
    return OK


async def hello(client: Client, arguments: list[bytes]) -> Reply:
    """HELLO [protover [AUTH username password] [SETNAME clientname]]"""
    session = client.session
    protocol = session.protocol
    name = session.name
    if len(arguments) > 1:
        try:
            protocol = integer(arguments[1])
        except CommandError:
            raise CommandError("Protocol version is not an integer or out of range") from None
        if protocol not in (RESP2, RESP3):
            raise CommandError("unsupported protocol version", "NOPROTO")

    for option, rest in options(arguments, 2):
        value_count = _HELLO_OPTION_VALUES.get(option, 0)
        values = list(islice(rest, value_count))
        if option == "AUTH" and len(values) == 2:
            user, secret = values
            await _authenticate(client, user, secret)
        elif option == "SETNAME" and values:
            name = _checked_name(values[0])
        else:
            raise CommandError(f"Syntax error in HELLO option '{option}'")

    client.permit(permissions.any_user)
    session.protocol = protocol
    session.name = name
    session.settle()
    return {
        "server": "kvstore",
        "version": REDIS_VERSION,
        "proto": protocol,
        "id": session.id,
        "mode": session.mode,
        **({} if session.on_sentinel_port else {"role": "master"}),
        "modules": [],
    }


def quit_(client: Client, arguments: list[bytes]) -> Reply:
    """QUIT"""
    client.push(OK)
    client.end()
    return NO_REPLY


def reset(client: Client, arguments: list[bytes]) -> Reply:
    """RESET"""
    client.session.reset()
    return Simple(b"RESET")


def client_(client: Client, arguments: list[bytes]) -> Reply:
    """CLIENT subcommand"""
    subcommand = _SUBCOMMANDS.get(upper(arguments[1]))
    if subcommand is None:
        raise CommandError(f"CLIENT {upper(arguments[1])} is not supported")
    return subcommand(client, arguments)


def _check_arity(arguments: list[bytes], count: int) -> None:
    if len(arguments) != count:
        raise wrong_number(f"client|{upper(arguments[1]).lower()}")


def _id(client: Client, arguments: list[bytes]) -> Reply:
    _check_arity(arguments, 2)
    return client.session.id


def _get_name(client: Client, arguments: list[bytes]) -> Reply:
    _check_arity(arguments, 2)
    return client.session.name or None


def _set_name(client: Client, arguments: list[bytes]) -> Reply:
    _check_arity(arguments, 3)
    client.session.name = _checked_name(arguments[2])
    return OK


def _checked_name(name: bytes) -> bytes:
    if not all(ord("!") <= byte <= ord("~") for byte in name):
        raise CommandError("Client names cannot contain spaces, newlines or special characters.")
    if len(name) > limits.REDIS_CLIENT_NAME_BYTES_MAX:
        raise too_large(f"a name may have at most {limits.REDIS_CLIENT_NAME_BYTES_MAX} bytes")
    return name


def _set_info(client: Client, arguments: list[bytes]) -> Reply:
    _check_arity(arguments, 4)
    attribute = upper(arguments[2])
    if attribute not in ("LIB-NAME", "LIB-VER"):
        raise CommandError(f"Unrecognized option '{attribute.lower()}'")
    client.session.library[attribute.lower()] = _checked_name(arguments[3]).decode("ascii")
    return OK


def _info(client: Client, arguments: list[bytes]) -> Reply:
    _check_arity(arguments, 2)
    return Text(line(client.session, client.services.loop.time()) + "\n")


def _list(client: Client, arguments: list[bytes]) -> Reply:
    if len(arguments) > 2:
        raise CommandError("CLIENT LIST takes no options here")
    sessions = sorted(client.services.peers.sessions(), key=lambda session: session.id)
    return Text("".join(line(session, client.services.loop.time()) + "\n" for session in sessions))


def _flags(session: Session) -> str:
    """Redis' letters: P for a subscriber, x within MULTI, r after READONLY, and N for none of these."""
    flags = ""
    if session.subscriptions:
        flags += "P"
    if session.queue is not None:
        flags += "x"
    if session.read_level is Level.ONE:
        flags += "r"
    return flags or "N"


def line(session: Session, now_s: float) -> str:
    """What CLIENT LIST says of one connection. Buffers are not allocated ahead, so `qbuf-free` and `obl` are 0."""
    kinds = [kind for kind, _ in session.subscriptions]
    received, unsent = session.buffered_bytes()
    fields = {
        "id": session.id,
        "addr": session.address,
        "laddr": session.local_address,
        "name": session.name.decode("ascii"),
        "age": int(now_s - session.since_s),
        "idle": int(now_s - session.active_s),
        "flags": _flags(session),
        "db": session.database,
        "sub": kinds.count("subscribe"),
        "psub": kinds.count("psubscribe"),
        "ssub": 0,
        "multi": -1 if session.queue is None else len(session.queue),
        "watch": len(session.watched),
        "qbuf": received,
        "qbuf-free": 0,
        "argv-mem": 0,
        "multi-mem": session.queued_bytes,
        "obl": 0,
        "oll": int(unsent > 0),
        "omem": unsent,
        "tot-mem": received + unsent + session.queued_bytes,
        "cmd": session.last_command or "NULL",
        "user": _DEFAULT_USER if session.login.caller is None else session.login.caller.user,
        "resp": session.protocol,
        "lib-name": session.library.get("lib-name", ""),
        "lib-ver": session.library.get("lib-ver", ""),
        "kv-write-level": session.write_level.value,
        "kv-read-level": session.read_level.value,
    }
    return " ".join(f"{name}={value}" for name, value in fields.items())


def _ignored_switch(client: Client, arguments: list[bytes]) -> Reply:
    """NO-EVICT and NO-TOUCH are accepted, and change nothing."""
    _check_arity(arguments, 3)
    if upper(arguments[2]) not in ("ON", "OFF"):
        raise syntax_error()
    return OK


_SUBCOMMANDS: Final = {
    "ID": _id,
    "GETNAME": _get_name,
    "SETNAME": _set_name,
    "SETINFO": _set_info,
    "INFO": _info,
    "LIST": _list,
    "NO-EVICT": _ignored_switch,
    "NO-TOUCH": _ignored_switch,
}

_FAST: Final = ("noscript", "loading", "stale", "fast")

COMMANDS: Final = (
    Command(
        "PING",
        -1,
        NO_KEYS,
        ("fast",),
        "connection",
        "1.0.0",
        "PONG, or the message.",
        pure=pure_ping,
        local=ping,
        subscribed=True,
        needs="known",
    ),
    Command(
        "ECHO", 2, NO_KEYS, ("fast",), "connection", "1.0.0", "The message.", pure=pure_echo, local=echo, needs="known"
    ),
    Command(
        "HELLO",
        -1,
        NO_KEYS,
        _FAST,
        "connection",
        "6.0.0",
        "Chooses RESP2 or RESP3, and describes the server.",
        served=hello,
        needs="open",
    ),
    Command(
        "AUTH",
        -2,
        NO_KEYS,
        _FAST,
        "connection",
        "1.0.0",
        "Authenticates with a password or a token.",
        "A token alone, or in the place of the password. Valid credentials are accepted before auth is enabled, too.",
        served=auth,
        needs="open",
    ),
    Command(
        "SELECT",
        2,
        NO_KEYS,
        _FAST,
        "connection",
        "1.0.0",
        f"Selects a database, 0 to {limits.REDIS_DATABASES - 1}.",
        "See Databases.",
        local=select,
        needs="known",
    ),
    Command(
        "QUIT",
        -1,
        NO_KEYS,
        _FAST,
        "connection",
        "1.0.0",
        "Closes the connection.",
        local=quit_,
        subscribed=True,
        needs="open",
    ),
    Command(
        "RESET",
        1,
        NO_KEYS,
        _FAST,
        "connection",
        "6.2.0",
        "Resets the connection to its initial state.",
        local=reset,
        subscribed=True,
        needs="open",
    ),
    Command(
        "CLIENT",
        -2,
        NO_KEYS,
        _FAST,
        "connection",
        "2.4.0",
        "ID, GETNAME, SETNAME, SETINFO, INFO, LIST, NO-EVICT, NO-TOUCH.",
        "No other subcommands. NO-EVICT and NO-TOUCH change nothing.",
        local=client_,
        needs="known",
    ),
)


# The levels of a connection, receipts of writes at level ONE, and WAIT.


def readonly(client: Client, arguments: list[bytes]) -> Reply:
    """READONLY"""
    client.session.read_level = Level.ONE
    return OK


def readwrite(client: Client, arguments: list[bytes]) -> Reply:
    """READWRITE"""
    client.session.read_level = Level.QUORUM
    return OK


def level(client: Client, arguments: list[bytes]) -> Reply:
    """KV.LEVEL [one | quorum | all]"""
    session = client.session
    if len(arguments) == 1:
        return [session.write_level.value, session.read_level.value]

    try:
        chosen = Level(arguments[1].decode("ascii", "replace"))
    except ValueError:
        raise CommandError("the level must be one, quorum or all") from None
    if len(arguments) > 2:
        raise CommandError("syntax error")

    session.write_level = chosen
    session.read_level = chosen
    return OK


async def receipt(client: Client, arguments: list[bytes]) -> Reply:
    """KV.RECEIPT [id]"""
    if len(arguments) == 1:
        return client.session.receipt
    if len(arguments) > 2:
        raise CommandError("syntax error")
    result = await client.services.store.receipt(
        arguments[1].decode("ascii", "replace"), timeout_s=limits.REDIS_COMMAND_S_MAX
    )
    return {"id": result.id, "state": result.state, "revision": result.revision, "reason": result.reason}


async def wait(client: Client, arguments: list[bytes]) -> Reply:
    """WAIT numreplicas timeout"""
    wanted_count = integer(arguments[1])
    timeout_ms = integer(arguments[2])
    if timeout_ms < 0:
        raise CommandError("timeout is negative")
    if timeout_ms == 0 or timeout_ms > limits.TIMEOUT_MS_MAX:  # in Redis, 0 waits forever
        timeout_ms = limits.TIMEOUT_MS_MAX

    store = client.services.store
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_ms / 1_000
    pause_s = limits.REDIS_WAIT_POLL_S_MIN
    index: int | None = None  # a log index that includes the connection's last write

    while True:
        count = 0
        is_on_all = False
        if index is None and await _catch_up_with_last_write(client):
            index = store.read_now(arguments[0], Level.QUORUM).applied_index  # any key will do
        if index is not None:
            cluster = await store.cluster()
            has_write = [(member.applied_index or 0) >= index for member in cluster.members if member.voter]
            count = max(sum(has_write) - 1, 0)  # one of them is the master
            is_on_all = all(has_write)
        if count >= wanted_count or is_on_all or loop.time() >= deadline:
            return count

        # No event announces that another member has applied the write, so poll.
        left_s = max(deadline - loop.time(), 0)
        await client.block(asyncio.sleep(min(pause_s, left_s)), client.session.write_level)
        pause_s = min(2 * pause_s, limits.REDIS_WAIT_POLL_S_MAX)


async def _catch_up_with_last_write(client: Client) -> bool:
    """Wait until this node has applied the connection's last write. False if that is still pending at level ONE."""
    store = client.services.store
    last_receipt = client.session.receipt
    if last_receipt is not None:
        result = await store.receipt(last_receipt, timeout_s=limits.REDIS_COMMAND_S_MAX)
        if result.state == "pending":
            return False
        client.session.receipt = None
    await client.services.executor.wait_until_fresh(Level.QUORUM, ())  # for no key in particular
    return True


_LEVEL_FLAGS: Final = ("loading", "stale", "fast")

LEVEL_COMMANDS: Final = (
    Command(
        "READONLY",
        1,
        NO_KEYS,
        _LEVEL_FLAGS,
        "cluster",
        "3.0.0",
        "Reads at level `one` from now on: from this node, at once.",
        "Without a Redis cluster, too.",
        local=readonly,
        needs="known",
    ),
    Command(
        "READWRITE",
        1,
        NO_KEYS,
        _LEVEL_FLAGS,
        "cluster",
        "3.0.0",
        "Reads at level `quorum` from now on.",
        local=readwrite,
        needs="known",
    ),
    Command(
        "KV.LEVEL",
        -1,
        NO_KEYS,
        _LEVEL_FLAGS,
        "kvstore",
        "1.0.0",
        "Returns the write and read levels; with `one`, `quorum` or `all`, sets both.",
        "Not in Redis.",
        local=level,
        needs="known",
    ),
    Command(
        "KV.RECEIPT",
        -1,
        NO_KEYS,
        ("stale",),
        "kvstore",
        "1.0.0",
        "The receipt of the last write at level `one`; with a receipt, returns its outcome.",
        "Not in Redis.",
        served=receipt,
        needs="known",
    ),
    Command(
        "WAIT",
        3,
        NO_KEYS,
        ("blocking",),
        "generic",
        "3.0.0",
        "The number of replicas that have applied this connection's last write.",
        "The replicas are the voters other than the leader. It returns at once if all have the write, and waits "
        f"{limits.TIMEOUT_MS_MAX // 1_000} s at most, also with timeout 0.",
        served=wait,
        needs="known",
    ),
)
