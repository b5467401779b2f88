"""Clients that are generated from /openapi.json put, get, list, run a transaction and read an error's outcome."""

import os
import shutil
import subprocess
import urllib.request
from pathlib import Path

import pytest

from tests.support.commands import with_authorities
from tests.support.programs.extras import MissingProgram, install_extra

pytestmark = pytest.mark.long

PROGRAMS = Path(__file__).parent / "generated_clients"
TSC = "node_modules/.bin/tsc"


@pytest.fixture(scope="module")
def tools(tmp_path_factory):
    """The folder of the generators. To reuse them in the next run, name a folder in KV_TEST_OPENAPI_GENERATORS."""
    folder = Path(os.environ.get("KV_TEST_OPENAPI_GENERATORS") or tmp_path_factory.mktemp("generators")).absolute()
    try:
        install_extra("--openapi-generators", folder, TSC)
    except MissingProgram as missing:
        pytest.skip(str(missing))
    return folder


@pytest.fixture
def endpoint(kv_cluster, tmp_path, monkeypatch):
    """A node, whose document is openapi.json in the working directory."""
    (endpoint,) = kv_cluster(1).endpoints
    monkeypatch.chdir(tmp_path)
    urllib.request.urlretrieve(f"{endpoint}/openapi.json", "openapi.json")
    return endpoint


def run(*command):
    environment = with_authorities(os.environ)  # httpx loads them even for plain HTTP
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300, check=False)
    output = done.stdout + done.stderr
    assert done.returncode == 0, output[-4000:]
    return output


def test_openapi_python_client(tools, endpoint):
    Path("config.json").write_text('{"post_hooks": []}')
    options = ["--path=openapi.json", "--config=config.json", "--meta=none", "--output-path=generated"]
    output = run(tools / "bin/openapi-python-client", "generate", *options)
    assert "will not be generated" not in output
    assert output.count("will be omitted") == 1  # the ndjson of /debug/trace

    run(tools / "bin/python", shutil.copy(PROGRAMS / "use_openapi_python_client.py", "."), endpoint)


def test_openapi_generator_for_python(tools, endpoint):
    run(tools / "bin/openapi-generator-cli", "generate", "-i", "openapi.json", "-g", "python", "-o", "generated")
    run(tools / "bin/python", shutil.copy(PROGRAMS / "use_openapi_generator.py", "generated"), endpoint)


def test_openapi_generator_for_typescript(tools, endpoint):
    generator = tools / "bin/openapi-generator-cli"
    run(generator, "generate", "-i", "openapi.json", "-g", "typescript-fetch", "-o", "generated")

    shutil.copy(PROGRAMS / "use_typescript_fetch.ts", "main.ts")
    run(tools / TSC, "--strict", "--target", "es2022", "--module", "commonjs", "main.ts")
    run("node", "main.js", endpoint)
