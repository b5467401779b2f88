"""The table of commands: import path, line in `kv --help`, and group.

Help is printed from this table, so that it imports no command.
"""

from typing import Final, NamedTuple


class Entry(NamedTuple):
    """A command: its import path, its line in `kv --help`, and its group. `brief` ones share one line, by name."""

    where: str
    help: str
    group: str
    brief: bool = False


COMMANDS: Final[dict[str, Entry]] = {
    "put": Entry("kvcli.commands.put:put", "Write a value.", "Keys"),
    "get": Entry("kvcli.commands.get:get", "Read a value, or list keys by prefix.", "Keys"),
    "delete": Entry("kvcli.commands.delete:delete", "Delete a key, or a range of keys.", "Keys"),
    "txn": Entry("kvcli.commands.txn:txn", "Run a transaction: compare, then read or write.", "Keys"),
    "watch": Entry("kvcli.commands.watch:watch", "Print every change, or run a command on it.", "Keys"),
    "receipt": Entry("kvcli.commands.receipt:receipt", "Show the outcome of a write at level one.", "Keys"),
    "shell": Entry("kvcli.commands.shell:shell", "Run commands interactively, or from a script.", "Keys"),
    "cluster": Entry("kvcli.commands.cluster:cluster", "Run a cluster here, or set one up on hosts.", "Cluster"),
    "serve": Entry("kvcli.commands.serve:serve", "Run a node.", "Cluster"),
    "status": Entry("kvcli.commands.status:status", "Show the members of the cluster.", "Cluster"),
    "top": Entry("kvcli.commands.top:top", "Watch members, load and latency live.", "Cluster"),
    "doctor": Entry("kvcli.commands.doctor:doctor", "Diagnose problems and suggest remedies.", "Cluster"),
    "member": Entry("kvcli.commands.member:member", "Add, remove or recover members; move leadership.", "Cluster"),
    "settings": Entry("kvcli.commands.settings:settings", "Show and change the replicated settings.", "Cluster"),
    "odds": Entry("kvcli.commands.odds:odds", "Estimate the availability of a cluster of n nodes.", "Testing"),
    "chaos": Entry("kvcli.commands.chaos:chaos", "Inject faults and check the guarantees.", "Testing"),
    "bench": Entry("kvcli.commands.bench:bench", "Measure the speed of a running cluster.", "Testing"),
    "lock": Entry("kvcli.commands.lock:lock", "Run a command while holding a lock.", "Locks"),
    "elect": Entry("kvcli.commands.elect:elect", "Run a command as the elected leader.", "Locks"),
    "lease": Entry("kvcli.commands.lease:lease", "Grant, keep alive, revoke, list and show leases.", "Locks"),
    "events": Entry("kvcli.commands.events:events", "Publish and follow events; send them to URLs.", "Events"),
    "jobs": Entry("kvcli.commands.jobs:jobs", "Show the queues of Celery, RQ and others.", "Events"),
    "import": Entry("kvcli.commands.import_:import_", "Write many keys, from files or a Redis server.", "Data"),
    "export": Entry("kvcli.commands.export:export", "Export keys and values.", "Data"),
    "du": Entry("kvcli.commands.du:du", "Show memory by prefix, and the largest keys.", "Data", brief=True),
    "snapshot": Entry("kvcli.commands.snapshot:snapshot", "Save, verify and restore backups.", "Data"),
    "compact": Entry("kvcli.commands.compact:compact", "Discard the history before a revision.", "Data", brief=True),
    "auth": Entry("kvcli.commands.auth:auth", "Enable or disable authentication.", "Access"),
    "user": Entry("kvcli.commands.user:user", "Add and remove users, give them roles.", "Access"),
    "role": Entry("kvcli.commands.role:role", "Add and remove roles, give them permissions.", "Access"),
    "token": Entry("kvcli.commands.auth:token", "Get a token for a user and a password.", "Access"),
    "cert": Entry("kvcli.commands.cert:cert", "Create certificates for nodes and clients.", "Access"),
    "keyring": Entry("kvcli.commands.keyring:keyring", "Create and rotate keys for encryption at rest.", "Access"),
    "agent": Entry("kvcli.commands.agent:agent", "Run and monitor the services of this host.", "Services"),
    "service": Entry("kvcli.commands.service:service", "List, register and resolve services.", "Services"),
    "deploy": Entry("kvcli.commands.deploy:deploy", "Roll out a new version of a service.", "Services"),
    "scale": Entry("kvcli.commands.deploy:scale", "Change a service's number of instances.", "Services", brief=True),
    "config": Entry("kvcli.commands.config:config", "Settings and secrets of services.", "Services"),
    "run": Entry("kvcli.commands.run:run", "Run a command in a service's release.", "Services", brief=True),
    "restart": Entry("kvcli.commands.lifecycle:restart", "Replace the instances of a service.", "Services", brief=True),
    "stop": Entry("kvcli.commands.lifecycle:stop", "Stop the instances of a service.", "Services", brief=True),
    "start": Entry("kvcli.commands.lifecycle:start", "Start a service that was stopped.", "Services", brief=True),
    "logs": Entry("kvcli.commands.logs:logs", "What services print.", "Services"),
    "schedule": Entry("kvcli.commands.schedule:schedule", "Run commands and publish events at due times.", "Services"),
    "demo": Entry("kvcli.commands.demo:demo", "Demonstrate rolling deployments under load.", "Services", brief=True),
    "completion": Entry(
        "kvcli.commands.completion:completion", "Print a completion script for bash, zsh or fish.", "This tool"
    ),
    "help": Entry("kvcli.commands.help_:help_", "Explain a command, options, settings, exit codes.", "This tool"),
}

# Commands that make a change and exit. Their exit code says whether the change happened, even if the output fails.
CHANGES: Final = frozenset({
    "compact", "delete", "import", "put", "restart", "scale", "start", "stop", "txn",
    "agent drain", "agent remove", "agent undrain",
    "auth disable", "auth enable", "auth rotate",
    "cert ca", "cert client", "cert node",
    "cluster add", "cluster down", "cluster heal", "cluster init", "cluster install", "cluster kill",
    "cluster partition", "cluster pause", "cluster remove", "cluster renew", "cluster replace", "cluster restart",
    "cluster restore", "cluster resume", "cluster set", "cluster up",
    "config rollback", "config set", "config trust", "config unset",
    "deploy new", "deploy remove", "deploy rollback",
    "events limit", "events publish", "events replay", "events webhook add", "events webhook remove",
    "keyring add", "keyring move",
    "lease grant", "lease revoke",
    "member add", "member recover", "member remove", "member transfer", "member unfence",
    "role add", "role delete", "role grant", "role revoke",
    "schedule add", "schedule remove",
    "service deregister", "service maintenance", "service register",
    "settings set",
    "snapshot restore",
    "user add", "user admit", "user delete", "user grant", "user passwd", "user revoke",
})  # fmt: skip

# Commands and whole groups that write nothing to the user's store, so that Ctrl-C leaves no outcome unknown.
WRITE_NOTHING: Final = frozenset({
    "cert", "chaos", "completion", "demo", "doctor", "du", "export", "get", "help", "jobs", "keyring", "logs", "odds",
    "receipt", "serve", "snapshot", "status", "token", "top", "watch",
    "auth status",
    "cluster down", "cluster env", "cluster heal", "cluster init", "cluster kill", "cluster partition", "cluster pause",
    "cluster restart", "cluster resume", "cluster status", "cluster up",
    "config diff", "config export", "config history", "config show",
    "deploy history", "deploy kubernetes history", "deploy manifest", "deploy status",
    "events dead", "events list", "events show", "events webhook list",
    "lease list", "lease show",
    "member list",
    "role list", "role show",
    "schedule list",
    "service list", "service resolve", "service show",
    "settings list",
    "user list",
})  # fmt: skip
