"""Options that read a secret from a file."""

import asyncio

from kvcli.connection.credentials import Identity
from kvstore.client.config import changed_password
from tests.support.cli.kv_command import Kv


async def test_webhook_stores_the_secret_from_a_file(endpoint, tmp_path, monkeypatch, capsysbinary):
    kv = Kv([endpoint], monkeypatch, capsysbinary)
    file = tmp_path / "secret"
    file.write_text("a secret in plain text!\n")
    await asyncio.to_thread(kv, "events", "webhook", "add", "hook", "shop", endpoint, "--secret-file", str(file))
    assert "a secret in plain text!" in await asyncio.to_thread(kv, "export")


def test_password_file_can_be_read_again(tmp_path):
    file = tmp_path / "password"
    file.write_text("old")
    password = Identity(user="app", password_file=str(file)).read_password()
    file.write_text("new")
    assert (password, changed_password(password)) == ("old", "new")
