"""Applications that find their server through Sentinel, with the settings in the code blocks of the failover guide."""

import os
import re
import shutil
import subprocess
import time
from pathlib import Path

from tests.support.programs.extras import MissingProgram, install_extra
from tests.support.programs.job_libraries import ROOT, Application

APPS = Path(__file__).with_name("sentinel_apps")
GUIDE = ROOT / "docs" / "guides" / "redis-failover.md"
# None: the producer does the work itself.
WORKERS = {
    "celery": "celery -A celery_app worker --beat --pool solo --without-mingle --loglevel info",
    "rq": "rq worker --config rq_config --worker-class rq_config.Worker --with-scheduler --maintenance-interval 10 "
    "--job-monitoring-interval 5",
    "dramatiq": "dramatiq dramatiq_app --processes 1 --threads 2",
    "arq": "arq arq_app.WorkerSettings",
    "channels": f"python {APPS / 'channels_app.py'} worker",
    "django": None,
    "ioredis": None,
}
OTHER_LANGUAGES = ("go-redis", "node-redis", "jedis", "sidekiq")
PATIENCE_S = 300


def write_guide_files(folder):
    """Write each code block of the guide into `folder`, under the file name in the block's first line."""
    named_block = r"```(?:python|js|go|java|ruby)\n(?:#|//) (\w+\.\w+)[^\n]*\n(.*?)```"
    for name, code in re.findall(named_block, GUIDE.read_text(), re.S):
        (folder / name).write_text(code)


class SentinelApplication(Application):
    """An application that is configured as in the failover guide.

    `settings` holds the guide's environment variables. `configure(folder)` may write other files than the guide's.
    """

    def __init__(self, library, programs, settings, folder, configure=write_guide_files):
        super().__init__(library, programs, "", folder)
        configure(folder)
        self.environment |= settings | {"JOBS_SECONDS": "0"}
        self.environment["PYTHONPATH"] = os.pathsep.join([str(APPS), str(folder), self.environment["PYTHONPATH"]])
        self.environment["NODE_PATH"] = os.pathsep.join([str(folder), str(programs.parent / "node_modules")])

    def produce(self, *arguments):
        if self.library == "ioredis":
            program = ["/usr/bin/env", "node", APPS / "node_app.cjs", "ioredis_client.cjs"]
        else:
            program = ["python", APPS / f"{self.library}_app.py"]
        self.producer = self.spawn([*program, *map(str, arguments)], "producer.log")

    def supervise(self, command=None):
        if WORKERS[self.library] is not None:
            super().supervise(WORKERS[self.library])

    def resumed_after_s(self, since):
        """The seconds from `since` until a job that was sent after it has run; None if no such job has run yet."""
        sent = {event.job for event in self.events("sent") if event.time > since}
        return next((event.time - since for event in self.events("ran") if event.job in sent), None)


def install_other_languages(folder):
    """Install the libraries of OTHER_LANGUAGES into `folder`. Returns its programs; None if the installation fails."""
    try:
        install_extra("--sentinel-clients", folder, "installed")
    except MissingProgram:
        return None
    return folder / "toolchains" / "bin"


class OtherLanguageApplication(SentinelApplication):
    """An application with one of OTHER_LANGUAGES."""

    def __init__(self, library, programs, settings, folder, configure=write_guide_files):
        super().__init__(library, programs, settings, folder, configure)
        self._installed = programs.parents[1]
        self._gems = self._installed / "debian/usr/share/rubygems-integration/all/gems"
        self.environment["PATH"] = f"{programs}{os.pathsep}{os.environ['PATH']}"
        prepare = {"go-redis": self._go, "node-redis": self._node, "jedis": self._java, "sidekiq": self._ruby}
        self._command = prepare[library](settings.get("REDIS_CA"))

    def _run(self, *words, **variables):
        subprocess.run(words, cwd=self.folder, env=self.environment | variables, check=True, timeout=PATIENCE_S)

    def _go(self, ca):
        # Debian's sources are a GOPATH. There, only a package with a go.mod can import a path that ends in /v9.
        package = self.folder / "src/client"
        package.mkdir(parents=True)
        (package / "go.mod").write_text("module client\n")
        for source in (APPS / "go_app.go", self.folder / "client.go"):
            shutil.copy(source, package)

        path = f"{self.folder}:{self._installed}/debian/usr/share/gocode"
        cache = self._installed / "go-cache"
        self._run("go", "build", "-o", "app", "client", GO111MODULE="off", CGO_ENABLED="0", GOPATH=path, GOCACHE=cache)
        self.environment["SSL_CERT_FILE"] = ca or ""
        return ["./app"]

    def _node(self, _ca):
        self.environment["NODE_PATH"] = f"{self.folder}{os.pathsep}{self._installed / 'node_modules'}"
        return ["node", APPS / "node_app.cjs", "node_redis_client.cjs"]

    def _java(self, ca):
        self.environment["CLASSPATH"] = f".{os.pathsep}{self._installed}/jars/*"
        self._run("javac", "-d", ".", "Pools.java", APPS / "JedisApp.java")
        if ca is None:
            return ["java", "JedisApp"]

        self._run("keytool", "-importcert", "-noprompt", "-file", ca, "-keystore", "trusted", "-storepass", "public")
        return ["java", "-Djavax.net.ssl.trustStore=trusted", "-Djavax.net.ssl.trustStorePassword=public", "JedisApp"]

    def _ruby(self, _ca):
        self.environment["RUBYLIB"] = os.pathsep.join(map(str, [self.folder, *self._gems.glob("*/lib")]))
        return ["ruby", APPS / "sidekiq_app.rb"]

    def produce(self, *arguments):
        self.producer = self.spawn(["/usr/bin/env", *self._command, *map(str, arguments)], "producer.log")

    def supervise(self, command=None):
        if self.library == "sidekiq":
            (sidekiq,) = self._gems.glob("sidekiq-*/bin/sidekiq")
            Application.supervise(self, f"ruby {sidekiq} --concurrency 2 --require {APPS / 'sidekiq_app.rb'}")


class WorkerFleet:
    def __init__(self, apps):
        self.apps = apps

    def wait_until_none(self, pending):
        """Wait until `pending(app)` is false for every application.

        Meanwhile restart workers that exit, as a supervisor would.
        """
        deadline = time.monotonic() + PATIENCE_S
        while left := {library: state for library, app in self.apps.items() if (state := pending(app))}:
            assert time.monotonic() < deadline, left
            for app in self.apps.values():
                app.supervise()
            time.sleep(0.1)

    def check_results(self):
        for app in self.apps.values():
            app.produce("result")
        self.wait_until_none(lambda app: app.producer.poll() is None)
        for app in self.apps.values():
            assert app.log("producer").split()[-1] == "42", app.log("producer")

    def wait_until_resumed(self, since):
        """Wait until each library has run a job that was sent after `since`, and return how long each took."""
        self.wait_until_none(lambda app: app.resumed_after_s(since) is None)
        return {library: app.resumed_after_s(since) for library, app in self.apps.items()}
