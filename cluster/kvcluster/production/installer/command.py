"""`python3.14 NAME.pyz`: installs or uninstalls a bundle that was copied to this host."""

import argparse
import os
import sys
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path

from kvcluster.production.installer import guards
from kvcluster.production.installer.installation import Installation
from kvcluster.production.installer.manifest import Bundle, Options, format_time
from kvcluster.production.installer.node import Node, installed_names
from kvcluster.production.installer.system import InstallError, Report, host_lock


def main(bundle: str, arguments: Sequence[str]) -> int:
    """The entry point of `python3.14 NAME.pyz`. Returns the exit code."""
    parser = argparse.ArgumentParser(description="Install a kvstore node on this host and start it. Can be repeated.")
    parser.add_argument("--dry-run", action="store_true", help="only print what would be done")
    parser.add_argument("--replace-data", action="store_true", help="move the data of an earlier member aside")
    parser.add_argument("--force", action="store_true", help="accept an outage, an older bundle, or another CA")
    parser.add_argument("--uninstall", nargs="?", const="", metavar="NAME", help="remove the node, but not its data")
    parser.add_argument("--root", type=Path, metavar="DIR", help="write below DIR; leave users and systemd alone")

    try:
        install(Path(bundle), Options(**vars(parser.parse_args(arguments))), lambda line: print(line, flush=True))
    except InstallError as error:
        print(f"error: {error}", file=sys.stderr)
        return error.exit_code
    except KeyboardInterrupt:
        print("interrupted; run the same command again", file=sys.stderr)
        return 130
    return 0


def install(bundle: Path, options: Options, report: Report) -> None:
    """Install and start the node of `bundle`, or uninstall it. `report` is called with a line of text for each step.
    Raises InstallError.
    """
    if options.root is None and os.geteuid() != 0:
        raise InstallError("only root can install a node, or see what is installed: use sudo", exit_code=2)

    try:
        needs_lock = not (options.root or options.dry_run)
        with bundle.open("rb") as file, host_lock(report) if needs_lock else nullcontext():
            opened = Bundle(file)
            node = Node(options.uninstall or opened.manifest.name, options.root)
            if options.uninstall is None:
                _install(node, opened, options, report)
            else:
                _uninstall(node, options, report)
    except OSError as error:
        raise InstallError(str(error), exit_code=8) from None


def _install(node: Node, bundle: Bundle, options: Options, report: Report) -> None:
    manifest = bundle.manifest
    guards.check_no_other_node(node, bundle)
    if node.is_from_old_installer():
        raise guards.old_installer_error(node.name)
    if not options.force:
        guards.check_history(node, bundle.history)
    guards.check_not_expired(node.name, manifest.expires_s)
    guards.check(node, bundle, options)

    has_data = node.data_id() == manifest.data_id
    if has_data and node.receipt().written_s == manifest.written_s:
        report(f"this bundle, of {format_time(manifest.written_s)}, is installed already")
    if has_data and options.replace_data:
        report("nothing is replaced or restored: the node has this bundle's data already. Is this the current bundle?")

    installation = Installation(node, bundle, options, report)
    installation.prepare()
    if bundle.history and not options.dry_run:
        node.record(bundle.history)
    installation.install_certificates()

    ends_cluster = not has_data and manifest.origin != "join"
    if node.service is not None and not (options.force or ends_cluster) and installation.changes().stops_node:
        # The node still listens where its installed settings say, but the bundle has the newer list of members.
        settings = (node.settings() or manifest.settings) | {"peers": manifest.settings["peers"]}
        guards.check_majority(node.name, len(settings["peers"]), node.probe(settings).members)
    installation.activate()


def _uninstall(node: Node, options: Options, report: Report) -> None:
    if node.name not in installed_names(node.root):
        report(f"{node.name} is not installed on this host")
        return
    if node.is_running():
        if node.service is None:
            raise InstallError(f"a node is running in {node.data}; stop it first")
        if not options.force and node.not_ready() is None:
            raise InstallError(
                f"{node.name} is a serving member. First run 'kv cluster remove {node.name}', or add --force"
            )

    report(f"{'would ' if options.dry_run else ''}uninstall {node.name}; its backups, its logs and {node.data} stay")
    if not options.dry_run:
        node.uninstall()
