"""The tutorial on deployments, with its own commands: Django with PostgreSQL and FastAPI, from git, under load."""

import json
import os
import pwd
import shlex
import shutil
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.topology import free_ports
from kvfleet.build import installers
from kvfleet.process import shim
from tests.support.commands import environment_with_kv, with_authorities
from tests.support.fleet.example_projects import DJANGO, FASTAPI, commit, migration
from tests.support.pages import blocks
from tests.support.steady import wait_for

POSTGRES = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)
PATIENCE_S = 600

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(shutil.which("haproxy", path="/usr/sbin:/usr/bin") is None, reason="needs haproxy"),
    pytest.mark.skipif(POSTGRES is None or installers.uv() is None, reason="needs PostgreSQL and uv"),
]


class TutorialEnvironment:
    """A database, three hosts on this machine, and the folder in which the tutorial's commands run."""

    def __init__(self, directory: Path, endpoints: str, stack: ExitStack) -> None:
        self.directory = directory
        self._stack = stack
        self.proxy, self.database, *self._listeners = free_ports(5)
        self.env = with_authorities(environment_with_kv(directory))
        self.env |= {"KV_ENDPOINTS": endpoints, "KV_AGENT": f"http://127.0.0.1:{self._listeners[0]}"}

        texts = [block.text for block in blocks("docs/services/tutorial.md")]
        replacements = {
            "https://git.example/team": directory.as_uri(),
            "~/secrets": shlex.quote(str(directory)),
            "shop.example": "localhost",
            "api.example": "127.0.0.1",
            "0.0.0.0:80": f"127.0.0.1:{self.proxy}",
            "0.0.0.0": "127.0.0.1",
            "www-data": pwd.getpwuid(os.geteuid()).pw_name,
            "[app]\n": "[app]\nstrategy = {min_ready_s = 3}\n",
        }
        for old, new in replacements.items():
            texts = [text.replace(old, new) for text in texts]
        self._agent_file, app_file, *self.commands = texts
        (directory / "app.toml").write_text(app_file)

    def shell(self, script: str, code: int = 0) -> str:
        done = subprocess.run(
            ["sh", "-ec", script], cwd=self.directory, env=self.env, capture_output=True, text=True, timeout=PATIENCE_S
        )
        print(f"$ {script}{done.stdout}{done.stderr}")
        assert done.returncode == code
        return done.stdout

    def start(self, name: str, *words: object, user: str | None = None) -> subprocess.Popen[bytes]:
        with (self.directory / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(
                [*map(str, words)], cwd=self.directory, env=self.env, stdout=log, stderr=log, user=user
            )
        self._stack.callback(process.wait, PATIENCE_S)
        self._stack.callback(process.send_signal, signal.SIGINT if name == "postgres" else signal.SIGTERM)
        return process

    def start_database(self) -> None:
        data = self.directory / "postgres"
        user = "nobody" if os.geteuid() == 0 else None
        data.mkdir()
        shutil.chown(data, user or os.geteuid())
        initdb = [POSTGRES / "initdb", data, "-U", "postgres", "--no-sync", "--auth-local=trust", "--auth-host=md5"]
        assert self.start("initdb", *initdb, user=user).wait(PATIENCE_S) == 0

        options = ["-F", "-h", "127.0.0.1", "-p", self.database, "-k", data]
        self.start("postgres", POSTGRES / "postgres", "-D", data, *options, user=user)
        wait_for(lambda: "ready to accept" in (self.directory / "postgres.log").read_text(), within_s=120)

        for name, file in (("first", "database-url"), ("second", "new-database-url")):
            self.sql(f"create role {name} superuser login password '{name}-secret'")
            (self.directory / file).write_text(f"postgres://{name}:{name}-secret@127.0.0.1:{self.database}/postgres")

    def sql(self, statement: str) -> None:
        self.shell(f'{POSTGRES}/psql -h "$PWD/postgres" -p {self.database} -U postgres -c "{statement}"\n')

    def start_agent(self, number: int) -> subprocess.Popen[bytes]:
        name = f"web-{number}"
        text = self._agent_file if number == 1 else self._agent_file.partition("listen_proxy")[0]
        overrides = f'name = "{name}"\ndata_dir = "{name}"\nlisten = "127.0.0.1:{self._listeners[number - 1]}"\n'
        (self.directory / f"{name}.toml").write_text(text + overrides)
        self._stack.callback(self.shell, f"kv agent --config {name}.toml --stop\n")
        return self.start(name, sys.executable, "-m", "kvcli", "agent", "--config", f"{name}.toml")

    def cut_power(self, agent: subprocess.Popen[bytes]) -> None:
        """Kills an agent with every process below it."""
        for pid in shim.descendants(agent.pid):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        agent.wait()

    def get(self, host: str, path: str) -> object:
        with urllib.request.urlopen(f"http://{host}:{self.proxy}{path}", timeout=60) as response:
            return json.load(response)

    def status(self) -> dict:
        return json.loads(self.shell("kv deploy status -o json\n"))


@pytest.fixture
def tutorial(kv_cluster: ClusterFactory, world_readable_dir: Path) -> Iterator[TutorialEnvironment]:
    with ExitStack() as stack:
        yield TutorialEnvironment(world_readable_dir, ",".join(kv_cluster(1).endpoints), stack)


def test_no_request_fails_while_a_team_follows_the_tutorial(tutorial: TutorialEnvironment) -> None:
    first_shop, first_api, change_shop, change_api, rollback, new_password, lost_host = tutorial.commands
    shop = tutorial.directory / "shop"
    api = tutorial.directory / "api"
    commit(shop, DJANGO | migration(1, "create table orders (id serial primary key, done_by text)"))
    commit(api, FASTAPI)
    if subprocess.run([installers.uv(), "lock", "--system-certs"], cwd=api, env=tutorial.env).returncode:
        pytest.skip("no index of packages can be reached")
    commit(api, {})

    tutorial.start_database()
    agents = [tutorial.start_agent(number) for number in (1, 2, 3)]
    wait_for(lambda: tutorial.shell("kv get fleet/status/ --prefix || true\n").count("public_key") == 3, within_s=120)

    assert "[X] 0001_step" in tutorial.shell(first_shop)
    tutorial.shell(first_api)
    tutorial.shell("kv run api -- python -c 'import iniconfig'\n", code=1)  # for development only

    urls = [f"http://localhost:{tutorial.proxy}/{path}" for path in ("order", "static/site.css")]
    load = tutorial.start(
        "load", sys.executable, "-m", "tests.support.fleet.steady_load", *urls, f"http://127.0.0.1:{tutorial.proxy}/up"
    )

    def shop_serves(version: int, user: str) -> None:
        wait_for(
            lambda: tutorial.get("localhost", "/up") == {"web": str(version), "worker": str(version), "user": user},
            within_s=120,
        )

    for version in range(1, 8):
        column = migration(version + 1, f"alter table orders add column note_{version} text")
        commit(shop, {"shop/__init__.py": f"VERSION = '{version}'"} | column)
        tutorial.shell(change_shop)
        shop_serves(version, "first")
        if version == 3:
            commit(shop, migration(5, "alter table nowhere add column note text"))
            assert 'relation "nowhere" does not exist' in tutorial.shell(change_shop, code=4)

    for version in range(1, 4):
        commit(api, {"src/api/version.py": f"VERSION = '{version}'"})
        tutorial.shell(change_api)
        wait_for(lambda: tutorial.get("127.0.0.1", "/up") == str(version), within_s=120)  # noqa: B023
    commit(api, {"src/api/version.py": "import forgotten"})
    assert "No module named 'forgotten'" in tutorial.shell(change_api, code=4)

    tutorial.shell(rollback)
    shop_serves(6, "first")
    tutorial.shell(new_password)
    tutorial.sql("alter role first nologin")
    shop_serves(6, "second")

    tutorial.cut_power(agents[2])
    wait_for(lambda: "web-3" not in tutorial.shell("kv get fleet/up/ --prefix\n"), within_s=120)
    wait_for(lambda: [each["ready"] for each in tutorial.status().values()] == [2, 3, 1], within_s=120)
    tutorial.shell(lost_host)

    load.terminate()
    load.wait(PATIENCE_S)
    log = (tutorial.directory / "load.log").read_text()
    print(log)
    assert json.loads(log.splitlines()[-1]).keys() == {"200"}
