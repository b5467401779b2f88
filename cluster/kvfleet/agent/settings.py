"""The settings of an agent. Its configuration file has an [agent] table, and a [service.NAME] table for each service of
the host.

[agent]
name = "web-1"                        # default: this machine's name
address = "10.0.0.7"                  # where other hosts reach this one

[service.shop]
port = 8000
check = {http = "/up"}
"""

import ipaddress
import os
import tomllib
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

import msgspec

from kvfleet import limits
from kvfleet.errors import InvalidSettings
from kvfleet.process.program import Program, read_procfile, validate_program
from kvfleet.process.runner import Assignment
from kvfleet.proxy.haproxy_config import Frontend
from kvfleet.registry.rows import Check, ServiceInstance, validate_service_name
from kvstore.config import Address, parse_address
from kvstore.errors import BadRequest
from kvstore.util import env_files
from kvstore.util.file_status import is_file
from kvstore.util.text_files import NotText, read_text

_DEFAULT_LISTEN: Final = "127.0.0.1:8490"


class LocalService(Program, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A service that is defined in the agent's configuration file. Unlike a service registered through the API, it may
    have a health check that runs a command. If `command` is set, the agent starts `replicas` instances on consecutive
    ports, beginning at `port`. If `port` is 0, any free ports are used.
    """

    port: int = 0
    replicas: int = 1
    route: str | tuple[str, ...] = ""
    host: str = ""
    tags: tuple[str, ...] = ()
    weight: int = 1
    metadata: dict[str, str] = {}
    check: Check = Check()


class Settings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The [agent] table of the configuration file. Each `listen*` setting is HOST:PORT, or "" to disable that listener.

    `dns_domain`, `datacenter`: as in Consul.
    `allowed_hosts`: patterns of additional host names that clients may use for its HTTP listeners.
    `user`: the default user that programs run as.
    `services`: name patterns of the services that the store may assign to this host.
    `controller`: whether this agent may be elected controller. The default is true if `services` is not empty.
    `firewall`: the hosts and networks that may connect to the instances of services that restrict their `callers`.

    `listen_proxy`: where HAProxy accepts requests for services that have a route.
    `listen_proxy_tls`: where HAProxy accepts HTTPS, using the files of `proxy_certificate`.
    `proxy_client_ca`: the CA that HAProxy verifies client certificates with.
    `proxy_trusted`: the networks of proxies whose X-Forwarded headers are kept.
    `proxy_acme`: where certbot or lego listens for ACME challenges.
    `proxy_idle_s`: how long HAProxy keeps a client's connection open between requests.

    `events`: whether this agent may be elected to send webhooks and start schedules.
    `webhook_networks`: the networks that this agent may send webhooks to.
    `schedules`: name patterns of the schedules whose commands this agent runs.
    """

    name: str = ""
    address: str = ""
    data_dir: str = "./kv-agent"
    listen: str = _DEFAULT_LISTEN
    allowed_hosts: tuple[str, ...] = ()
    listen_dns: str = ""
    listen_consul: str = ""
    dns_domain: str = "consul"
    datacenter: str = "dc1"
    user: str = ""
    services: tuple[str, ...] = ()
    labels: dict[str, str] = {}
    controller: bool | None = None
    listen_proxy: str = ""
    listen_proxy_tls: str = ""
    proxy_certificate: str | tuple[str, ...] = ()
    proxy_client_ca: str = ""
    proxy_trusted: tuple[str, ...] = ()
    proxy_acme: str = ""
    proxy_access_log: bool = True
    proxy_idle_s: int = limits.FLEET_PROXY_IDLE_S
    firewall: tuple[str, ...] = ()
    events: bool = False
    webhook_networks: tuple[str, ...] = ()
    schedules: tuple[str, ...] = ()


class _ConfigFile(msgspec.Struct, forbid_unknown_fields=True):
    agent: Settings = Settings()
    service: dict[str, LocalService] = {}


def load(path: str | None, flags: dict[str, Any]) -> tuple[Settings, dict[str, LocalService]]:
    """Load the configuration file at `path`, if given, and override its settings with the command-line `flags` that are
    not None. Raises InvalidSettings.
    """
    file = _ConfigFile()
    if path is not None:
        try:
            file = msgspec.convert(tomllib.loads(read_text(path)), _ConfigFile)
        except OSError as error:
            raise InvalidSettings(f"{path}: {error.strerror or error}") from None
        except (NotText, tomllib.TOMLDecodeError, msgspec.ValidationError) as error:
            raise InvalidSettings(f"{path}: {error}") from None

    overrides = {name: value for name, value in flags.items() if value is not None}
    return _with_home_expanded(msgspec.structs.replace(file.agent, **overrides)), file.service


def _with_home_expanded(settings: Settings) -> Settings:
    """Expand ~ in the paths of the settings. They come from a file, so no shell has expanded them."""
    expand = os.path.expanduser
    certificates = settings.proxy_certificate
    return msgspec.structs.replace(
        settings,
        data_dir=expand(settings.data_dir),
        proxy_client_ca=expand(settings.proxy_client_ca),
        proxy_certificate=expand(certificates) if isinstance(certificates, str) else tuple(map(expand, certificates)),
    )


def local_assignments(services: dict[str, LocalService]) -> dict[str, Assignment]:
    """The instances that this host must start for the `services` of its configuration file, by instance id. Raises
    InvalidSettings.
    """
    assignments = {}
    for name, service in services.items():
        if not service.command and not service.port:
            raise InvalidSettings(f"[service.{name}] needs a 'command' to start, or the 'port' of a running server")
        if not service.command:
            continue

        try:
            validate_program(service)
            validate_service_name(name)
            if not 1 <= service.replicas <= limits.FLEET_REPLICAS_MAX:
                raise BadRequest(f"replicas must be 1 to {limits.FLEET_REPLICAS_MAX}")
        except BadRequest as error:
            raise InvalidSettings(f"[service.{name}]: {error}") from None

        program = Program(**{field: getattr(service, field) for field in Program.__struct_fields__})
        check = _health_check(service)
        route = service.route if isinstance(service.route, str) else " ".join(service.route)
        metadata = service.metadata | ({"route": route} if route else {})

        for number in range(service.replicas):
            port = service.port + number if service.port else 0
            assignments[f"{name}-{number + 1}"] = Assignment(
                name,
                program,
                port,
                check,
                service.tags,
                service.weight,
                metadata,
                version=service.host,  # part of the task's digest, so a new address restarts the process
                host=service.host,
            )
    return assignments


def _health_check(service: LocalService) -> Check | None:
    """The service's own check. The default is a TCP check if it has a port or a route, and otherwise none."""
    if service.check.kind != "none":
        return service.check
    return Check(tcp=True) if service.port or service.route else None


def services_from_commands(path: str | None, commands: Iterable[str]) -> dict[str, LocalService]:
    """The services defined by the Procfile at `path` and by `commands`, each of the form NAME=COMMAND. The Procfile's
    services get the variables of the `.env` file in its folder. Raises InvalidSettings.
    """
    try:
        services = {} if path is None else _procfile_services(path)
    except OSError as error:
        raise InvalidSettings(f"{error.filename or path}: {error.strerror or error}") from None
    except BadRequest as error:
        raise InvalidSettings(str(error)) from None

    for definition in commands:
        name, _, command = definition.partition("=")
        if not command.strip():
            raise InvalidSettings(f"{definition!r} is not NAME=COMMAND")
        services[name] = LocalService(command=command)
    return services


def _procfile_services(path: str) -> dict[str, LocalService]:
    """The services of a Procfile. Raises OSError, BadRequest."""
    directory = os.path.dirname(os.path.abspath(path))
    env_file = Path(directory, ".env")
    # The file is read at every start, so a password such as pa$word, which honcho takes as text, must not stop it.
    env = env_files.read(env_file, bare_dollars=True) if is_file(env_file) else {}
    first_port = env.pop("PORT", "")

    services: dict[str, LocalService] = {}
    for name, command in read_procfile(path).items():
        service_env = dict(env)
        port = 0
        if first_port.isdecimal():
            earlier_services = len(services.keys() - {"release"})  # the release process is not a service
            port = int(first_port) + 100 * earlier_services  # as in honcho
            service_env["PORT"] = str(port)
        listen_port = port if name == "web" else 0
        services[name] = LocalService(command=command, directory=directory, env=service_env, port=listen_port)
    return services


def parse_listener(setting: str, text: str) -> Address | None:
    """Parse the HOST:PORT of a listener; None if `text` is empty. Raises InvalidSettings."""
    if not text:
        return None
    try:
        return parse_address(text, port_min=0)
    except ValueError as error:
        raise InvalidSettings(f"{setting}: {error}") from None


def frontend_settings(settings: Settings) -> Frontend | None:
    """The settings of HAProxy's frontend; None if this host runs no HAProxy. Raises InvalidSettings."""
    plain = parse_listener("listen_proxy", settings.listen_proxy)
    secure = parse_listener("listen_proxy_tls", settings.listen_proxy_tls)
    acme = parse_listener("proxy_acme", settings.proxy_acme)
    has_tls_listener = secure is not None
    has_certificate = bool(settings.proxy_certificate)
    if has_tls_listener != has_certificate:
        raise InvalidSettings("'listen_proxy_tls' and 'proxy_certificate' must be set together")
    if settings.proxy_client_ca and secure is None:
        raise InvalidSettings("'proxy_client_ca' needs 'listen_proxy_tls'")

    try:
        trusted = tuple(str(ipaddress.ip_network(network)) for network in settings.proxy_trusted)
    except ValueError as error:
        raise InvalidSettings(f"proxy_trusted: {error}") from None
    if not 1 <= settings.proxy_idle_s <= limits.FLEET_PROXY_IDLE_S_MAX:
        raise InvalidSettings(f"proxy_idle_s must be 1 to {limits.FLEET_PROXY_IDLE_S_MAX:,}")

    if plain is None and secure is None:
        return None
    return Frontend(plain, secure, trusted, acme, settings.proxy_access_log, settings.proxy_idle_s)


def configured_instance(name: str, service: LocalService, settings: Settings) -> ServiceInstance:
    """Build the instance to register for a [service.NAME] section of the configuration file."""
    return ServiceInstance(
        f"{name}-{service.port}",
        name,
        service.host or settings.address,
        service.port,
        created_at_ms=0,  # set by `Agent.register`
        tags=service.tags,
        weight=service.weight,
        metadata=service.metadata,
        check=service.check,
        configured=True,
    )
