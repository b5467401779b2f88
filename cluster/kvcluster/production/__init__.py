"""A cluster on separate hosts (docs/start/production.md).

plan        the members, ports and settings of the cluster
directory   the operator's directory: the plan, the CA, client profiles, the Prometheus job, a bundle for each host
bundle      writes a bundle; `wheel` packs the installed kvstore into it
installer   runs on a host, from the bundle
members     adds and removes members of the running cluster
"""
