"""Global options (`--endpoints`, `-o`, `--timeout`, TLS and credentials), allowed before or after the command's name.

Precedence: the option nearest to the command, then the `KV_*` variable, then KV_URL and the profile
(kvcli.connection.profile), then the default. Commands read them with `settings()`, not as parameters.
"""

import os
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

from kvcli.connection import profile
from kvcli.connection.client_pool import current_pool
from kvcli.connection.credentials import Credentials, Identity
from kvcli.connection.settings import DEFAULT_ENDPOINT, Settings, parse_endpoint_list
from kvcli.help.usage_errors import did_you_mean
from kvcli.output import Mode
from kvstore.errors import KvError, LocalError

if TYPE_CHECKING:
    from kvstore.client import AsyncClient, Tls


DEFAULT_TIMEOUT_S: Final = 5.0

_META: Final = "kvcli."  # the prefix of these options' names in click's `Context.meta`
_COMPLETIONS: Final = {"MODE": click.Choice(list(map(str, Mode))).shell_complete, "FILE": click.Path().shell_complete}


class Common(click.Option):
    """A global option. `kv help options` explains them."""


class _GlobalOption(NamedTuple):
    """`declarations` are click's, the flag first. `name` is the option's name in the environment and the profile."""

    declarations: tuple[str, ...]
    metavar: str
    help: str
    name: str
    parse: Callable[[str], Any]


def global_options[F: Callable[..., Any]](command: F) -> F:
    """Decorator: adds the options to a command or group."""
    for option in reversed(_COMMON):  # decorators apply from the bottom up
        add_option = click.option(
            *option.declarations,
            cls=Common,
            metavar=option.metavar,
            help=option.help,
            shell_complete=_COMPLETIONS.get(option.metavar),
            **_stored(option.name, option.parse),
        )
        command = add_option(command)
    return command


def settings() -> Settings:
    """The options of the command that runs now. Raises click.UsageError for a variable that cannot be used."""
    tls = _tls()
    meta = click.get_current_context().meta
    flags = {name: meta[_META + name] for name in ("user", "token_file", "password_file") if meta.get(_META + name)}
    scheme = "http" if tls is None else "https"
    return Settings(
        _resolve("endpoints", parse_endpoint_list, default=f"{scheme}://{DEFAULT_ENDPOINT}"),
        _resolve("output", _mode, default=None),
        _resolve("timeout", _timeout, default=DEFAULT_TIMEOUT_S),
        tls,
        Identity(**profile.identity(flags)),
    )


def output_mode() -> Mode:
    """The output mode alone, for commands that connect to no node: a mistake in KV_ENDPOINTS must not stop them."""
    mode: Mode | None = _resolve("output", _mode, default=None)
    return mode or Mode.SIMPLE


def output_flag() -> Mode | None:
    """The output mode, if a flag chooses one."""
    mode: Mode | None = click.get_current_context().meta.get(_META + "output")
    return mode


def given_endpoints() -> tuple[str, ...]:
    """The endpoints that a flag or the environment names; none if it would be the default."""
    return settings().endpoints if _is_set("endpoints") else ()


def run_with_client[T](action: Callable[[AsyncClient], Coroutine[Any, Any, T]], *, anonymous: bool = False) -> T:
    """Run `action` with a client in a new event loop. `anonymous` sends no credentials. Availability errors get a
    diagnosis of which nodes are missing (kvcli.help.cluster_diagnosis).
    """
    import asyncio

    options = settings()
    credentials = Credentials() if anonymous else options.credentials
    level = click.get_current_context().params.get("level")

    async def run_and_diagnose(client: AsyncClient) -> T:
        try:
            return await action(client)
        except (KvError, LocalError) as error:
            from kvcli.help.cluster_diagnosis import diagnose

            await diagnose(error, options, credentials, level)
            raise

    async def run_with_own_client() -> T:
        async with options.client(credentials=credentials) as client:
            return await run_and_diagnose(client)

    pool = current_pool()
    if pool is not None:  # in `kv shell`, which keeps its clients between commands
        return pool.run(options, credentials, run_and_diagnose)
    return asyncio.run(run_with_own_client())


def common_flags(ctx: click.Context) -> list[str]:
    """The global options on the command line of `ctx`, except --endpoints and -o."""
    words = []
    for option in _COMMON:
        if option.name not in ("endpoints", "output") and _META + option.name in ctx.meta:
            words += [option.declarations[0], str(ctx.meta[_META + option.name])]
    return words


def key_bytes(argument: str) -> bytes:
    """The bytes of an argument exactly as the shell passed them, UTF-8 or not."""
    return os.fsencode(argument)


def key_text(key: bytes) -> str:
    """The reverse of `key_bytes`."""
    return os.fsdecode(key)


def _stored(name: str, parse: Callable[[str], Any]) -> dict[str, Any]:
    """Arguments for `click.option` that store the parsed value in the context, instead of passing it to the command."""

    def store(context: click.Context, parameter: click.Parameter, text: str | None) -> None:
        if text is not None:
            try:
                context.meta[_META + name] = parse(text)
            except ValueError as error:
                raise click.BadParameter(str(error), context, parameter) from error

    return {"expose_value": False, "callback": store, "default": None}


def _resolve(name: str, parse: Callable[[str], Any], default: Any) -> Any:
    """The value of the global option `name`, from its flag, the environment or the profile, or else `default`."""
    meta = click.get_current_context().meta
    if _META + name in meta:
        return meta[_META + name]

    source, text = profile.lookup(name)
    try:
        if text:
            return parse(text)
        return parse(default) if isinstance(default, str) else default
    except ValueError as error:
        raise click.UsageError(f"{source}: {error}") from error


def _is_set(name: str) -> bool:
    if _META + name in click.get_current_context().meta:
        return True
    _, text = profile.lookup(name)
    return text is not None


def _tls() -> Tls | None:
    cacert, cert, key = (_resolve(name, _path, default=None) for name in ("cacert", "cert", "key"))
    if cacert is None and cert is None and key is None:
        return None

    from kvstore.client import Tls

    try:
        return Tls(cacert, cert, key)
    except ValueError as error:
        raise click.UsageError(f"{error} (--cert and --key, KV_CERT and KV_KEY)") from error


def _path(text: str) -> str:
    if not text or "\0" in text:
        raise ValueError(f"{text!r} is not a file")
    return text


def _mode(text: str) -> Mode:
    try:
        return Mode(text)
    except ValueError:
        raise ValueError(f"{text!r} is not one of {', '.join(Mode)}.{did_you_mean(text, Mode)}") from None


def _timeout(text: str) -> float:
    from kvstore.client.config import parse_timeout

    return parse_timeout(text)


_COMMON: Final[tuple[_GlobalOption, ...]] = (
    _GlobalOption(
        ("--endpoints",),
        "URL,...",
        f"Nodes to connect to; KV_URL can name them with credentials. "
        f"[env: KV_ENDPOINTS; default: http://{DEFAULT_ENDPOINT}]",
        "endpoints",
        parse_endpoint_list,
    ),
    _GlobalOption(
        ("-o", "--output"),
        "MODE",
        "simple, table, json or raw. [env: KV_OUTPUT; default: simple]",
        "output",
        _mode,
    ),
    _GlobalOption(
        ("--timeout",),
        "SECONDS",
        f"Time limit per operation, including retries. [env: KV_TIMEOUT; default: {DEFAULT_TIMEOUT_S:g}]",
        "timeout",
        _timeout,
    ),
    _GlobalOption(
        ("--cacert", "cacert_path"),
        "FILE",
        "CA certificates for https:// nodes, PEM. [env: KV_CACERT; default: the system's]",
        "cacert",
        _path,
    ),
    _GlobalOption(
        ("--cert", "client_cert_path"),
        "FILE",
        "Client certificate, PEM. [env: KV_CERT]",
        "cert",
        _path,
    ),
    _GlobalOption(("--key", "client_key_path"), "FILE", "Key of --cert, PEM. [env: KV_KEY]", "key", _path),
    _GlobalOption(("--user",), "NAME", "User name, if authentication is enabled. [env: KV_USER]", "user", str),
    _GlobalOption(
        ("--token-file",),
        "FILE",
        "File with a token; overrides KV_TOKEN. [env: KV_TOKEN_FILE]",
        "token_file",
        str,
    ),
    _GlobalOption(
        ("--password-file",),
        "FILE",
        "File with the password of --user, - for standard input. Default: KV_PASSWORD, or a prompt. "
        "[env: KV_PASSWORD_FILE]",
        "password_file",
        str,
    ),
)
