"""`kv serve`: run one node. Its flags are generated from the settings in kvstore.config."""

import os
import textwrap
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import click

from kvcli.help.pages import Command, command, own_options
from kvcli.parsing.setting_flags import setting_flags
from kvcli.process import stop_signals
from kvstore.config import load
from kvstore.util import secret_files

# The flags needed for a first cluster; more would not fit on a screen.
_ESSENTIAL_FLAGS: Final = (
    "--name",
    "--data-dir",
    "--listen",
    "--listen-peer",
    "--peer",
    "--advertise",
    "--join",
    "--insecure-bind",
    "--tls-cert",
    "--config",
    "--help",
)


class _Serve(Command):
    """Explains the essential settings and lists the others."""

    def write_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        essential_rows = []
        others = []
        for usage, explanation in own_options(self, ctx):
            words = usage.replace(",", "").split()  # of "-h, --help" or "--name NAME"
            if any(word in _ESSENTIAL_FLAGS for word in words):
                essential_rows.append((usage, explanation))
            else:
                others.append(usage.split()[0])

        with formatter.section("Options"):
            formatter.write_dl(essential_rows)
        paragraph = f"More settings, which 'kv help settings' explains: {', '.join(others)}"
        formatter.write_paragraph()
        formatter.write("\n".join(textwrap.wrap(paragraph, formatter.width, break_on_hyphens=False)) + "\n")


@command(cls=_Serve, short_help="Run a node.")
@setting_flags()
def serve(config_path: str | None, **flags: Any) -> int:
    """Run a node until SIGINT or SIGTERM. Without options, it is a single-node cluster with its data in ./kv-data.

    The log goes to standard error. Each setting comes from its flag, its variable, the file or its default, in this
    order.
    """
    from kvstore.runtime.early_imports import import_libraries
    from kvstore.runtime.early_listener import listen_early

    config = load(flags, os.environ, config_path)
    config.check_client_access()
    stop_signals.exit_at_once()

    if not os.path.isabs(config.data_dir):  # such as the default, which may be inside a project
        with suppress(OSError):  # the node reports a directory that it cannot use
            os.makedirs(config.data_dir, mode=0o700)
            secret_files.mark_new_folder(Path(config.data_dir))

    etcd_socket = None if config.listen_etcd is None else listen_early(*config.listen_etcd)
    import_libraries()
    from kvstore.server import run

    return run(config, etcd_socket)
