"""A cluster on separate hosts (docs/start/production.md).

plan        the members, ports and settings of the cluster
state       what the hosts were seen to have, and unfinished changes
entries     the plan, the certificates and the state of an upgrade, as their history stores them
directory   the operator's directory: the plan, the CA, client profiles, the Prometheus job, a bundle for each host
bundle      writes a bundle; `wheel` packs the installed kvstore into it
installer   runs on a host, from the bundle
members     adds and removes members of the running cluster
apply       makes the hosts match the directory, through `ssh`; `upgrade` chooses the software
adopt       updates or rebuilds the directory from the hosts

May import the rest of `kvcluster`, and `kvstore`.
"""
