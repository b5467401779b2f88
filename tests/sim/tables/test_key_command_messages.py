"""What the commands for keys report when they are refused, stop early, or choose a revision."""

from unittest.mock import call, patch

import pytest

from kvcli.exit_codes import Exit
from kvstore.client import AsyncClient
from kvstore.errors import NoQuorum
from tests.support.table_store import PASSWORD, TableStore


@pytest.mark.parametrize(
    ("second_batch", "exit_code", "message"),
    [(NoQuorum("no majority"), Exit.REFUSED, "stopped after 2 of 5 keys"), ((3, 1), Exit.ABSENT, "1 key is left")],
    ids=["refused", "key is left"],
)
def test_delete_of_a_range_reports_what_is_left(second_batch, exit_code, message):
    with TableStore() as store, patch.object(AsyncClient, "delete_keys", side_effect=[(2, 3), second_batch]) as delete:
        finished = store.run("kv delete --prefix k/ --all-types --level all")

    assert [batch.kwargs["level"] for batch in delete.call_args_list] == ["all", "all"]
    assert finished.exit_code == exit_code
    assert message in finished.messages
    assert "retried" not in finished.messages


def test_command_without_credentials_names_the_options_of_kv_and_they_work():
    with TableStore() as store:
        store.run(call.enable_auth(PASSWORD))
        refused_in_python = store.run(call.put("a", "1"))
        refused = store.run("kv put a 1")
        served = store.run(f"kv put a 1 --user root --password-file - <<< {PASSWORD}")

    assert "user= and password=" in refused_in_python.__notes__[0]
    assert refused.exit_code == Exit.NOT_ALLOWED
    assert refused.messages == (
        "kv: auth is enabled and the request has no credentials. Nothing was applied. "
        "Log in with --user NAME and KV_PASSWORD or the prompt, or with a token in KV_TOKEN.\n"
    )
    assert served.exit_code == Exit.OK


def test_read_at_a_time_names_its_revision():
    with TableStore().with_samples() as store, patch.object(AsyncClient, "revision_at", return_value=1):
        finished = store.run("kv get k/1 --at now")
    assert finished.output == "1"
    assert finished.messages.endswith(", revision 1\n")
