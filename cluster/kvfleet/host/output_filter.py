"""Decides how much of a release's output goes into the store, where every deployer and host can read it.

The output of a release with secrets never does: it may hold a secret in part, or encoded. The host keeps the lines in
memory, and the store gets a note in their place, by which `kv deploy` asks for them as it would for the service's logs
(`kvfleet.deploy.remote_logs`). There whole secrets are masked, because that command's output often ends in the log of
a CI system.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from kvfleet.deploy.configuration import MASK, has_secrets, masked
from kvfleet.deploy.remote_logs import withheld_note
from kvfleet.host.local_state import StateFile
from kvfleet.registry.checks import truncate_line

_OUTPUTS_KEPT: Final = 500
_CHECK_SUFFIX: Final = "/check"


class OutputFilter:
    """Filters the output of the releases on one host. `key` is always that of a release, NAME/N. `source` names what
    has printed: an instance, the release command, or the preparation.
    """

    def __init__(self, host: str, file: StateFile, settings_of: Callable[[str], Mapping[str, str] | None]) -> None:
        """`settings_of` returns the decrypted settings of a release, if the host has them."""
        self._host = host
        self._file = file
        self._settings_of = settings_of
        self._withheld: dict[str, list[str]] = {}  # by NAME/N/SOURCE, the newest last

    def withholds(self, key: str) -> bool:
        """Whether the release has secrets, or may have."""
        state = self._file.state
        if not state.releases[key].config:
            return False
        configuration = state.configuration(key)
        return configuration is None or has_secrets(configuration)

    def lines(self, key: str, source: str, lines: Iterable[str]) -> tuple[str, ...]:
        """What the store may have in place of these lines."""
        if not self.withholds(key):
            return tuple(map(truncate_line, lines))
        self._keep(key, source, lines)
        return (withheld_note(f"{key}/{source}", self._host),)

    def check_problem(self, key: str, task_id: str, problem: str) -> str:
        """What the store may have of the reason why an instance fails its health check. The first line of `problem` is
        the agent's, and the others come from the instance.
        """
        if not self.withholds(key):
            return problem
        summary, _, output = problem.partition("\n")
        if output:
            self._keep(key, task_id + _CHECK_SUFFIX, [problem])
        return self.mask(key, summary.removesuffix(":")) if summary else "fails its health check"

    def withheld(self, output_id: str) -> list[str] | None:
        """The lines for which a note stands; None if it is another host's, or the agent has been restarted since."""
        if output_id not in self._withheld:
            return None
        return [*self._withheld[output_id], *self._withheld.get(output_id + _CHECK_SUFFIX, ())]

    def mask(self, key: str, line: str) -> str:
        """`line` without the whole secrets of a release that has some, and truncated."""
        settings = self._settings_of(key)
        configuration = self._file.state.configuration(key)
        if settings is None or configuration is None:
            return MASK  # a restarted agent does not decrypt the secrets of a release that is stopping

        secrets = [settings[name] for name, value in configuration.values.items() if value.encrypted]
        return truncate_line(masked(line, secrets))

    def _keep(self, key: str, source: str, lines: Iterable[str]) -> None:
        output_id = f"{key}/{source}"
        self._withheld.pop(output_id, None)  # so that it becomes the newest
        self._withheld[output_id] = [self.mask(key, line) for line in lines]
        if len(self._withheld) > _OUTPUTS_KEPT:
            del self._withheld[next(iter(self._withheld))]
