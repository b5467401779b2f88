"""Helpers that several test modules share.

servers/    the HTTP, Redis and etcd servers on an in-memory store
fakes/      scripted and faulty servers, clients and transports
store/      the state machine, journal and Raft members, stepped by hand
cluster/    clusters of real processes, and hosts in namespaces
client/     what applications do with the Python client, and scripted nodes for it
cli/        running `kv` and checking its output
security/   certificates, tokens and the table of permissions
openapi/    fuzzing of the HTTP API
fleet/      the platform for services
harness/    histories, and small systems for the checkers to judge
programs/   third-party programs and the applications that they run
plugins/    plugins for pytest, and the event loop of in-process tests

To wait for a condition, use steady.py.
"""
