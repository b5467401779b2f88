"""A source for pydantic-settings, which must be installed: the keys under a prefix fill the fields of a settings class.

```python
class Settings(BaseSettings):
    color: str = "blue"

    @classmethod
    def settings_customise_sources(cls, settings_cls, init_settings, env_settings, **others):
        return init_settings, env_settings, KvSettingsSource(settings_cls, "config/")
```
"""

from collections.abc import Mapping
from contextlib import nullcontext

from pydantic_settings import BaseSettings, EnvSettingsSource

from kvstore.client.arguments import LevelName
from kvstore.client.sync import Client


class KvSettingsSource(EnvSettingsSource):
    """Reads the keys with `prefix` once, at one revision, and treats them as pydantic-settings treats variables: JSON
    for lists and models, aliases, and `config/database/host` for the field `host` of the nested model `database`.

    `client`: by default a `Client.from_env()` that is closed after the read. Raises as a read does.
    """

    def __init__(
        self,
        settings_cls: type[BaseSettings],
        prefix: str,
        client: Client | None = None,
        *,
        level: LevelName = "quorum",
    ) -> None:
        with Client.from_env() if client is None else nullcontext(client) as reader:
            self._values = {
                key[len(prefix.encode()) :].decode(errors="backslashreplace"): record.value
                for key, record in reader.scan(prefix, level=level)
            }
        super().__init__(settings_cls, env_prefix="", env_nested_delimiter="/")

    def _load_env_vars(self) -> Mapping[str, str | None]:
        # A value that is not UTF-8 fails validation only if a field takes it.
        texts = {name: value.decode(errors="surrogateescape") for name, value in self._values.items()}
        return {name if self.case_sensitive else name.lower(): text for name, text in texts.items()}
