"""Runs the installed Prometheus on a free loopback port, scraping nodes every second."""

import json
import shutil
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final
from urllib.error import URLError
from urllib.request import urlopen

import yaml

from kvcluster.topology import HOST, free_ports

BINARY: Final = shutil.which("prometheus")
START_S_MAX: Final = 60.0
POLL_S: Final = 0.2


class Prometheus:
    """A client of a running Prometheus."""

    def __init__(self, url: str) -> None:
        self._url = url

    def states(self) -> dict[str, str]:
        """The state of each alert: inactive, pending or firing."""
        groups = self._get("/api/v1/rules?type=alert")["groups"]
        return {rule["name"]: rule["state"] for group in groups for rule in group["rules"]}

    def broken_rules(self) -> dict[str, str]:
        """The error of each alert rule that could not be evaluated."""
        groups = self._get("/api/v1/rules?type=alert")["groups"]
        return {rule["name"]: rule["lastError"] for group in groups for rule in group["rules"] if rule.get("lastError")}

    def wait(self, names: Sequence[str], state: str, timeout_s: float) -> dict[str, float]:
        """Wait until each alert in `names` reaches `state`; return the seconds that each took. Raises TimeoutError."""
        started_at = time.monotonic()
        reached_s = dict[str, float]()
        while len(reached_s) < len(names):
            states = self.states()
            for name in names:
                if states[name] == state:
                    reached_s.setdefault(name, time.monotonic() - started_at)
            if time.monotonic() - started_at > timeout_s:
                late = {name: states[name] for name in names if name not in reached_s}
                raise TimeoutError(f"after {timeout_s:g} s still not {state}: {late}; rules: {self.broken_rules()}")
            time.sleep(POLL_S)  # Prometheus has nothing to wait on
        return reached_s

    def wait_scraped(self, targets: int, timeout_s: float) -> None:
        """Wait until this many targets are scraped: `increase` needs a first sample. Raises TimeoutError."""
        deadline = time.monotonic() + timeout_s
        while (
            not (samples := self._get("/api/v1/query?query=sum(up)")["result"])
            or float(samples[0]["value"][1]) < targets
        ):
            if time.monotonic() > deadline:
                raise TimeoutError(f"after {timeout_s:g} s not all of {targets} targets are scraped: {samples}")
            time.sleep(POLL_S)

    def _get(self, path: str) -> Any:
        with urlopen(self._url + path, timeout=10) as response:
            return json.loads(response.read())["data"]


@contextmanager
def run_prometheus(
    directory: Path, targets: Sequence[str], rules: str, cacert: Path | None = None
) -> Iterator[Prometheus]:
    """Run a Prometheus with `rules` that scrapes `targets` (HOST:PORT), over TLS if `cacert` is given.

    Raises RuntimeError if it is not installed, or does not become ready.
    """
    if BINARY is None:
        raise RuntimeError("there is no prometheus here: cluster/install-extras.sh")

    directory.mkdir(parents=True)
    (directory / "rules.yml").write_text(rules, encoding="utf-8")
    job: dict[str, Any] = {"job_name": "kvstore", "static_configs": [{"targets": list(targets)}]}
    if cacert is not None:
        job |= {"scheme": "https", "tls_config": {"ca_file": str(cacert)}}
    config = {
        "global": {"scrape_interval": "1s", "scrape_timeout": "1s", "evaluation_interval": "1s"},
        "rule_files": ["rules.yml"],
        "scrape_configs": [job],
    }
    (directory / "prometheus.yml").write_text(yaml.safe_dump(config), encoding="utf-8")

    (port,) = free_ports(1)
    with (directory / "log").open("wb") as log:
        child = subprocess.Popen(
            [
                BINARY,
                f"--config.file={directory / 'prometheus.yml'}",
                f"--storage.tsdb.path={directory / 'data'}",
                f"--web.listen-address={HOST}:{port}",
                "--log.level=warn",
            ],
            stdout=log,
            stderr=log,
        )

    try:
        url = f"http://{HOST}:{port}"
        _wait_until_ready(child, url, directory / "log")
        yield Prometheus(url)
    finally:
        child.terminate()
        try:
            child.wait(20)
        except subprocess.TimeoutExpired:
            child.kill()
            child.wait()


def _wait_until_ready(child: subprocess.Popen[bytes], url: str, log: Path) -> None:
    deadline = time.monotonic() + START_S_MAX
    while time.monotonic() < deadline and child.poll() is None:
        with suppress(URLError, OSError), urlopen(url + "/-/ready", timeout=2):
            return
        time.sleep(POLL_S)
    raise RuntimeError(f"prometheus did not become ready: {log.read_text(errors='replace')[-2_000:]}")
