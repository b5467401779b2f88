"""Versioned settings and secrets of services. Each release names the version that it uses.

    fleet/config/NAME/N      all settings of a service, as of version N; never changed
    fleet/key/NAME           the service's key: secrets are sealed with its public part; its private part is sealed for
                             each host that may run the service

1. Changing a setting deploys a new release that differs in nothing else. So instances are restarted one by one,
   and a setting that breaks the service is rolled back.
2. A secret can be written without access to the other secrets. A host can read the secrets once a release lists the
   host and its public key. The host then receives the service's key from a host that already has it.
3. A host whose public key has changed gets no secrets until the service's deployer confirms that it was reinstalled:
   anyone who has a host's password could claim its name.
"""

import hashlib
import re
import secrets
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from kvfleet import limits
from kvfleet.deploy.sealing import CannotDecrypt, PrivateKey, seal, seal_for
from kvfleet.registry.checks import wall_ms
from kvstore.auth import passwords
from kvstore.client import AsyncClient
from kvstore.client.tables import Table
from kvstore.errors import BadRequest

CONFIGURATIONS_PREFIX: Final = "fleet/config/"
SERVICE_KEYS_PREFIX: Final = "fleet/key/"

TOKEN_SETTING: Final = "SERVICE_TOKEN"
MASK: Final = "***"

_VARIABLE_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


class Value(msgspec.Struct, frozen=True, omit_defaults=True):
    """The value of one setting.

    `encrypted`: `value` is encrypted with the service's key.
    `file`: the value is written to a file, and the environment variable holds the file's path.
    `sha256`: if the value is a caller token, the hash by which HAProxy recognizes it.
    """

    value: str
    encrypted: bool = False
    file: bool = False
    sha256: str = ""


class Configuration(msgspec.Struct, frozen=True, omit_defaults=True):
    """One version of all settings of a service. `values` maps each setting's name to its value.

    `fingerprint` is a salted scrypt hash of all secrets in the env file that was loaded last. A deployer cannot decrypt
    the secrets, but can use the hash to detect that the same file is being loaded again.
    """

    created_at_ms: int
    values: dict[str, Value]
    fingerprint: str = ""


class ServiceKey(msgspec.Struct, frozen=True):
    """The key pair that encrypts a service's secrets.

    `public`: the public key, with which secrets are encrypted.
    `private`: for each host that may read the secrets, the private key, encrypted for that host.
    `readers`: the public key of each of those hosts.
    """

    public: str
    private: dict[str, str]
    readers: dict[str, str] = {}


def configurations_table(client: AsyncClient) -> Table[Configuration]:
    """The table of settings versions, by NAME/N."""
    return Table(client, CONFIGURATIONS_PREFIX, Configuration)


def service_keys_table(client: AsyncClient) -> Table[ServiceKey]:
    """The table of service keys, by service name."""
    return Table(client, SERVICE_KEYS_PREFIX, ServiceKey)


def new_service_key(name: str, readers: Mapping[str, str]) -> ServiceKey:
    """Generate the key pair of the service `name`, and encrypt its private key for each host in `readers`, which maps
    host names to public keys. Raises BadRequest if no host has a valid public key.
    """
    key = PrivateKey()
    private = seal_for(readers, key.private, name)
    if not private:
        raise BadRequest(f"no host may run {name} yet, so none could decrypt its secrets")
    return ServiceKey(key.public, private, {host: readers[host] for host in private})


def masked(text: str, values: Iterable[str]) -> str:
    """`text` with MASK in place of each line of the secret `values`, unless that is very short."""
    lines = {line for value in values for line in value.splitlines()}
    for line in sorted(lines, key=len, reverse=True):  # longest first: one secret may be a prefix of another
        if len(line.strip()) >= limits.FLEET_MASKED_CHARS_MIN:
            text = text.replace(line, MASK)
    return text


def keeping_secrets(changes: Mapping[str, Value | None], *versions: Mapping[str, Value]) -> dict[str, Value | None]:
    """A copy of `changes` that marks as secrets all settings that are secrets in one of `versions`."""
    secret_names = {setting for values in versions for setting, value in values.items() if value.encrypted}
    return {
        setting: msgspec.structs.replace(value, encrypted=True) if value and setting in secret_names else value
        for setting, value in changes.items()
    }


def apply_changes(
    name: str, before: Mapping[str, Value], changes: Mapping[str, Value | None], public: str | None
) -> Configuration:
    """Return the settings that result from applying `changes` to `before`. `changes` maps each name to a plaintext
    value, or to None to remove the setting. Secrets are encrypted with the public key `public`. Raises BadRequest.
    """
    values = dict(before)
    for setting, value in changes.items():
        if not _VARIABLE_NAME.fullmatch(setting) or len(setting) > limits.FLEET_TEXT_CHARS_MAX:
            raise BadRequest(f"{setting!r} is not the name of a variable")
        if value is None:
            if setting not in values:
                raise BadRequest(f"{name} has no setting {setting}")
            del values[setting]
            continue

        if "\0" in value.value:
            raise BadRequest(f"{setting} contains a zero byte, which is not allowed in a variable")
        if value.encrypted:
            assert public is not None
            value = msgspec.structs.replace(value, value=seal(public, value.value.encode(), f"{name}/{setting}"))
        values[setting] = value

    configuration = Configuration(wall_ms(), dict(sorted(values.items())))
    if len(msgspec.json.encode(configuration)) > limits.FLEET_CONFIG_BYTES_MAX:
        raise BadRequest(f"the settings of a service have at most {limits.FLEET_CONFIG_BYTES_MAX >> 10} KiB")
    return configuration


def secrets_fingerprint(configuration: Configuration, changes: Mapping[str, Value | None]) -> str:
    """A salted hash of the secrets in `changes`. `configuration` is the result of applying these changes. Slow, because
    it uses scrypt.
    """
    return passwords.hash_password(_secrets_digest(configuration, changes)).hex()


def is_unchanged_by(configuration: Configuration, changes: Mapping[str, Value | None]) -> bool:
    """Whether `configuration` is known to contain the plaintext `changes` already, so that applying them would change
    nothing. Slow, because secrets are compared by their scrypt hash.
    """
    plain = {setting: value for setting, value in changes.items() if value is None or not value.encrypted}
    if any(configuration.values.get(setting) != value for setting, value in plain.items()):
        return False
    if len(plain) == len(changes):
        return True  # there are no secrets to compare

    try:
        return passwords.verify_password(
            bytes.fromhex(configuration.fingerprint), _secrets_digest(configuration, changes)
        )
    except ValueError:  # the fingerprint is malformed; any deployer may have written the row
        return False


def _secrets_digest(configuration: Configuration, changes: Mapping[str, Value | None]) -> str:
    """Hash the plaintext secrets in `changes` together with their encrypted values in `configuration`, so that the hash
    changes when an encrypted value is replaced.
    """
    pairs = {
        name: (value, configuration.values.get(name)) for name, value in changes.items() if value and value.encrypted
    }
    return hashlib.sha256(msgspec.json.encode(pairs, order="sorted")).hexdigest()


def new_token() -> Value:
    """Generate the token with which a service identifies itself when it calls other services. Returns it in plaintext,
    as a value for the setting SERVICE_TOKEN.
    """
    token = secrets.token_urlsafe(32)
    return Value(token, encrypted=True, sha256=hashlib.sha256(token.encode()).hexdigest())


def token_sha256(configuration: Configuration | None) -> str:
    """The SHA-256 hash of the service's token; "" without a token."""
    if configuration is None or TOKEN_SETTING not in configuration.values:
        return ""
    return configuration.values[TOKEN_SETTING].sha256


def has_secrets(configuration: Configuration | None) -> bool:
    """Whether any setting is encrypted, and so needs the service's key."""
    return configuration is not None and any(value.encrypted for value in configuration.values.values())


def decrypt_settings(name: str, configuration: Configuration, key: PrivateKey | None) -> dict[str, str]:
    """Every setting in plaintext, including the secrets. Raises CannotDecrypt."""
    plaintext = {}
    for setting, value in configuration.values.items():
        # The name may become a file's name, and the row's writer may not have used `apply_changes`.
        if not _VARIABLE_NAME.fullmatch(setting):
            raise CannotDecrypt(f"{setting!r} in the settings of {name!r} is not the name of a variable")

        text = value.value
        if value.encrypted:
            assert key is not None
            text = key.open(text, f"{name}/{setting}").decode()
        plaintext[setting] = text
    return plaintext
