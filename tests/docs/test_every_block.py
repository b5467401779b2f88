"""Every fenced block of every page is run by a test, or states why it is not.

`norun: REASON` after the language exempts a block; `text` and `diagram` blocks have nothing to run.
`tests/golden/docs/not_run.txt` lists the exemptions, so that a new one shows in the diff.
"""

import os
import re
import tomllib
from pathlib import Path

import msgspec
import pytest

from kvstore.config import load
from kvstore.schema.transactions import TxnBody
from tests.support.commands import ROOT
from tests.support.pages import Block, blocks, names, prose

NOT_RUN_LIST = Path(__file__).parents[1] / "golden" / "docs" / "not_run.txt"
NOTHING_TO_RUN = {"text", "diagram"}

# (page, language) -> the test that runs such blocks of it
TEST_FILE_BY_PAGE = {
    ("README.md", "sh"): "tests/e2e/manual/test_readme.py",
    ("README.md", "console"): "tests/e2e/manual/test_readme.py",
    ("README.md", "python"): "tests/e2e/manual/test_readme.py",
    ("docs/concepts/availability.md", "python"): "tests/docs/test_pages.py",
    ("docs/concepts/availability.md", "console"): "tests/docs/test_pages.py",
    ("docs/reference/cli.md", "sh"): "tests/unit/cli/test_cli_help.py",
    ("docs/guides/events.md", "sh"): "tests/e2e/store/test_events.py",
    ("docs/guides/events.md", "python"): "tests/e2e/store/test_events.py",
    ("docs/guides/events.md", "toml"): "tests/e2e/store/test_events.py",
    ("docs/internals/harness.md", "console"): "tests/docs/test_pages.py",
    ("docs/operations/kubernetes.md", "sh"): "tests/e2e/operations/test_kubernetes.py",
    ("docs/services/kubernetes.md", "toml"): "tests/e2e/fleet/test_kubernetes_deploy.py",
    ("docs/guides/keyspace.md", "sh"): "tests/e2e/manual/test_keyspace_page.py",
    ("docs/guides/local-cluster.md", "sh"): "tests/e2e/manual/test_local_cluster_page.py",
    ("docs/guides/moving.md", "sh"): "tests/e2e/manual/test_moving_page.py",
    ("docs/guides/settings-from-git.md", "sh"): "tests/e2e/manual/test_settings_from_git_page.py",
    ("docs/start/tour.md", "sh"): "tests/e2e/manual/test_readme.py",
    **{
        (f"docs/{page}.md", "sh"): "tests/e2e/manual/test_operations_pages.py"
        for page in ("operations/running", "operations/repair", "operations/encryption", "reference/limits")
    },
    **{
        (f"docs/{page}.md", "sh"): "tests/e2e/manual/test_production_pages.py"
        for page in (
            "start/production",
            "operations/backups",
            "runbooks/node-down",
            "runbooks/disk-full",
            "runbooks/store-full",
            "runbooks/restore",
            "runbooks/system-upgrade",
            "runbooks/expired-certificates",
        )
    },
    **{
        (f"docs/{page}.md", "sh"): "tests/e2e/manual/test_replaced_hosts.py"
        for page in ("operations/members", "runbooks/lost-directory", "runbooks/lost-disk", "runbooks/majority-lost")
    },
    ("docs/operations/hosts.md", "sh"): "tests/e2e/operations/test_apply.py",
    ("docs/operations/upgrades.md", "sh"): "tests/e2e/operations/test_apply.py",
    ("docs/operations/full-stop.md", "sh"): "tests/e2e/operations/test_apply.py",
    ("docs/runbooks/deleted-prefix.md", "sh"): "tests/e2e/manual/test_incident_runbooks.py",
    ("docs/runbooks/leaked-password.md", "sh"): "tests/e2e/manual/test_incident_runbooks.py",
    ("docs/guides/redis-failover.md", "python"): "tests/e2e/redis/test_redis_failover.py",
    ("docs/guides/redis-failover.md", "js"): "tests/e2e/redis/test_redis_failover.py",
    ("docs/guides/redis-failover.md", "go"): "tests/e2e/redis/test_redis_failover.py",
    ("docs/guides/redis-failover.md", "java"): "tests/e2e/redis/test_redis_failover.py",
    ("docs/guides/redis-failover.md", "ruby"): "tests/e2e/redis/test_redis_failover.py",
    ("docs/guides/python-client.md", "python"): "tests/e2e/manual/test_python_client_pages.py",
    ("docs/guides/python-coordination.md", "python"): "tests/e2e/manual/test_python_client_pages.py",
    ("docs/guides/python-connections.md", "python"): "tests/e2e/manual/test_python_client_pages.py",
    ("docs/guides/python-tables.md", "python"): "tests/e2e/manual/test_python_client_pages.py",
    ("docs/reference/python-api.md", "python"): "tests/docs/test_client_reference.py",
    ("docs/guides/django.md", "python"): "tests/e2e/manual/test_application_guides.py",
    ("docs/guides/fastapi.md", "python"): "tests/e2e/manual/test_application_guides.py",
    ("docs/guides/testing.md", "python"): "tests/e2e/manual/test_application_guides.py",
    ("docs/reference/configuration.md", "toml"): "tests/docs/test_every_block.py",
    ("docs/reference/http-api.md", "json"): "tests/docs/test_every_block.py",
    ("docs/reference/http-api.md", "sh"): "tests/integration/http/test_http_server.py",
    ("docs/services/processes.md", "sh"): "tests/e2e/fleet/test_supervised_services.py",
    ("docs/services/processes.md", "toml"): "tests/e2e/fleet/test_supervised_services.py",
    ("docs/services/tutorial.md", "sh"): "tests/e2e/fleet/test_tutorial.py",
    ("docs/services/tutorial.md", "toml"): "tests/e2e/fleet/test_tutorial.py",
    ("docs/services/deploy.md", "toml"): "tests/e2e/fleet/test_supervised_services.py",
    ("docs/services/discovery.md", "sh"): "tests/e2e/fleet/test_services.py",
    ("docs/services/discovery.md", "toml"): "tests/e2e/fleet/test_services.py",
    ("docs/services/proxy.md", "toml"): "tests/docs/test_traffic_pages.py",
    ("docs/services/scaling.md", "toml"): "tests/docs/test_traffic_pages.py",
    ("docs/services/canary.md", "toml"): "tests/docs/test_traffic_pages.py",
    ("docs/services/callers.md", "toml"): "tests/docs/test_traffic_pages.py",
    ("docs/operations/tls.md", "sh"): "tests/e2e/manual/test_security_pages.py",
    ("docs/operations/auth.md", "sh"): "tests/e2e/manual/test_security_pages.py",
    ("docs/operations/auth.md", "json"): "tests/integration/auth/test_audit_log.py",
}

BLOCKS = [block for page in names() for block in blocks(page)]


def location(block: Block) -> str:
    return f"{block.page}:{block.line}"


@pytest.mark.parametrize("page", names())
def test_every_block_is_run_or_exempted(page: str) -> None:
    for block in blocks(page):
        assert block.language, f"{location(block)}: a block without a language"
        if block.reason is None and block.language not in NOTHING_TO_RUN:
            assert (page, block.language) in TEST_FILE_BY_PAGE, (
                f"{location(block)}: no test runs it; add one, or norun: REASON"
            )


@pytest.mark.parametrize("page", names())
def test_no_block_is_hidden_by_being_indented(page: str) -> None:
    assert re.findall(r"(?<=\n\n)    \S.*", prose(page)) == []


@pytest.mark.parametrize("page", sorted({page for page, _ in TEST_FILE_BY_PAGE}))
def test_listed_tests_and_blocks_exist(page: str) -> None:
    for (listed, language), test in TEST_FILE_BY_PAGE.items():
        if listed == page:
            assert (ROOT / test).is_file()
            assert any(block.language == language and block.reason is None for block in blocks(page)), language


def test_list_of_exempted_blocks_is_up_to_date() -> None:
    exempted = "".join(
        f"{block.page}: {block.language}: {block.reason}\n" for block in BLOCKS if block.reason is not None
    )
    if os.environ.get("KV_GOLDEN") == "write":
        NOT_RUN_LIST.write_text(exempted)
    assert exempted == NOT_RUN_LIST.read_text(), "KV_GOLDEN=write pytest tests/docs updates it"


def test_example_settings_files_are_valid(tmp_path: Path) -> None:
    shown = [block.text for block in blocks("docs/reference/configuration.md") if block.language == "toml"]
    assert len(shown) >= 2

    file = tmp_path / "kv.toml"
    for text in shown:
        file.write_text(text)
        if "serve" in tomllib.loads(text):
            assert load({}, {}, str(file)).name == "n1"
        else:
            assert set(tomllib.loads(text)) == {"client"}


def test_example_transaction_body_is_valid() -> None:
    shown = [
        block for block in blocks("docs/reference/http-api.md") if block.language == "json" and block.reason is None
    ]
    assert len(shown) == 1
    for block in shown:
        assert msgspec.json.decode(block.text, type=TxnBody).compare
