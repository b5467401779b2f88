"""Fuzzes a live cluster of three nodes under load: python -m tests.fuzz --help.

Peer frames, requests and commands are generated valid and then damaged. A "conversation" is the input of one
connection. Meanwhile a load runs whose writes are all known, and a watch sees every change of the store, so any
unrequested change is detected.

    corpus.py      peer messages recorded in a simulated cluster: the seeds of all frames
    frames.py      conversations with the peer port, and how each must end
    requests.py    conversations with the HTTP and Redis ports
    http2.py       conversations with the etcd port
    mutations.py   random mutations of bytes
    attack.py      sends a conversation, and records an unexpected end
    worker.py      the process that runs a range of conversations, each of which can be repeated alone
    load.py        the load, the watch, and the ledger that they are checked against
    monitor.py     the memory, open files, counters and logs of the nodes
    campaign.py    the cluster, the phases and the verdict
"""
