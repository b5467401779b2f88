"""Settings and secrets of services: versions of them, each of which a release names.

    fleet/config/NAME/N      all settings of a service, as of version N; never changed
    fleet/key/NAME           the service's key: secrets are sealed with its public part; its private part is sealed for
                             each host that may run the service

1. To change a setting is to deploy: a new release that differs in nothing else. So instances are restarted one by one,
   and a setting that breaks the service is taken back.
2. Who writes a secret does not have to be able to read the others. A host reads them once a release names it, with its
   public key. The key is handed on to it by a host that has it.
3. A host that has another key than before gets nothing until whoever deploys the service has said that it was installed
   anew: its name alone could be anybody's who has its password.
"""

import hashlib
import re
import secrets
from collections.abc import Mapping
from typing import Final

import msgspec

from kvfleet import limits
from kvfleet.deploy.sealing import CannotOpen, PrivateKey, seal, seal_for
from kvfleet.registry.checks import wall_ms
from kvstore.auth import passwords
from kvstore.client import AsyncClient
from kvstore.client.tables import Table
from kvstore.errors import BadRequest

CONFIGURATIONS: Final = "fleet/config/"
KEYS: Final = "fleet/key/"

TOKEN: Final = "SERVICE_TOKEN"

_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


class Value(msgspec.Struct, frozen=True, omit_defaults=True):
    """A setting. `encrypted`: `value` is a box for the service's key. `file`: its variable has the path of a file.
    `sha256`: of a token, by which HAProxy recognizes it.
    """

    value: str
    encrypted: bool = False
    file: bool = False
    sha256: str = ""


class Configuration(msgspec.Struct, frozen=True, omit_defaults=True):
    """All settings of a service, by name. `fingerprint`: one salted scrypt hash over all secrets of the env file that
    was loaded last, by which a deployer, who cannot open them, recognizes that file.
    """

    created_at_ms: int
    values: dict[str, Value]
    fingerprint: str = ""


class ServiceKey(msgspec.Struct, frozen=True):
    """`public` seals; `private` is sealed for hosts, by their names. `readers`: with which public keys of theirs."""

    public: str
    private: dict[str, str]
    readers: dict[str, str] = {}


def configurations_of(client: AsyncClient) -> Table[Configuration]:
    """Versions, by NAME/N."""
    return Table(client, CONFIGURATIONS, Configuration)


def keys_of(client: AsyncClient) -> Table[ServiceKey]:
    """Keys, by the service's name."""
    return Table(client, KEYS, ServiceKey)


def new_key(name: str, readers: Mapping[str, str]) -> ServiceKey:
    """A key for `readers`: hosts by name, with their public keys. Raises BadRequest if there are none."""
    key = PrivateKey()
    private = seal_for(readers, key.private, name)
    if not private:
        raise BadRequest(f"no host may run {name} yet, so that nobody could read its secrets")
    return ServiceKey(key.public, private, {host: readers[host] for host in private})


def changed(
    name: str, before: Mapping[str, Value], given: Mapping[str, Value | None], public: str | None
) -> Configuration:
    """The next version: `given` in clear, None for what is to go. Secrets are sealed with `public`. Raises
    BadRequest.
    """
    values = dict(before)
    for setting, value in given.items():
        if not _NAME.fullmatch(setting) or len(setting) > limits.FLEET_TEXT_CHARS_MAX:
            raise BadRequest(f"{setting!r} is not the name of a variable")
        if value is None:
            if setting not in values:
                raise BadRequest(f"{name} has no setting {setting}")
            del values[setting]
            continue
        if "\0" in value.value:
            raise BadRequest(f"{setting} holds a zero byte, which no variable can")
        if value.encrypted:
            assert public is not None
            value = msgspec.structs.replace(value, value=seal(public, value.value.encode(), f"{name}/{setting}"))
        values[setting] = value
    found = Configuration(wall_ms(), dict(sorted(values.items())))
    if len(msgspec.json.encode(found)) > limits.FLEET_CONFIG_BYTES_MAX:
        raise BadRequest(f"the settings of a service have at most {limits.FLEET_CONFIG_BYTES_MAX >> 10} KiB")
    return found


def fingerprint_of(configuration: Configuration, given: Mapping[str, Value | None]) -> str:
    """The fingerprint of the secrets among `given`, which `configuration` was made from. Slow."""
    return passwords.record_of(_digest(configuration, given)).hex()


def contains(configuration: Configuration, given: Mapping[str, Value | None]) -> bool:
    """Whether `given`, in clear, is known to change nothing. Slow."""
    plain = {setting: value for setting, value in given.items() if value is None or not value.encrypted}
    if any(configuration.values.get(setting) != value for setting, value in plain.items()):
        return False
    if len(plain) == len(given):
        return True
    try:
        return passwords.is_of(bytes.fromhex(configuration.fingerprint), _digest(configuration, given))
    except ValueError:  # any deployer may have written the row
        return False


def _digest(configuration: Configuration, given: Mapping[str, Value | None]) -> str:
    """It covers the sealed values too, so it no longer matches once one of them has been replaced."""
    pairs = {
        name: (value, configuration.values.get(name)) for name, value in given.items() if value and value.encrypted
    }
    return hashlib.sha256(msgspec.json.encode(pairs, order="sorted")).hexdigest()


def new_token() -> Value:
    """The setting TOKEN in clear: it identifies a service as a caller."""
    token = secrets.token_urlsafe(32)
    return Value(token, encrypted=True, sha256=hashlib.sha256(token.encode()).hexdigest())


def token_sha256(configuration: Configuration | None) -> str:
    """That of the service's token; "" without one."""
    return "" if configuration is None else configuration.values.get(TOKEN, Value("")).sha256


def has_secrets(configuration: Configuration | None) -> bool:
    """Whether it needs the service's key."""
    return configuration is not None and any(value.encrypted for value in configuration.values.values())


def opened(name: str, configuration: Configuration, key: PrivateKey | None) -> dict[str, str]:
    """Every setting in clear, secrets too. Raises CannotOpen."""
    found = {}
    for setting, value in configuration.values.items():
        if not _NAME.fullmatch(setting):  # it may name a file, and the row's writer may not have used `changed`
            raise CannotOpen(f"{setting!r} in the settings of {name!r} is not the name of a variable")
        text = value.value
        if value.encrypted:
            assert key is not None
            text = key.open(text, f"{name}/{setting}").decode()
        found[setting] = text
    return found
