"""Raft consensus, built on the PySyncObj library. docs/internals/raft.md explains it with examples.

Each object owns those that are indented below it:

    Node                  the store's node (`kvstore.node.node`); Raft calls it through the interface `Host`
      RaftNode            one member's Raft; the store calls it through the interface `Engine`
        Stepper           runs the parts below, in order
        Elections         when to campaign, and which votes count
        Follower          accepts the leader's entries
        Roles             notices when this node gains or loses the leadership
          Leadership      replicates and commits; one for each term that this node leads (its parts: see `leader`)
        Context           what these parts share: settings, journal, transport, and
          Core            PySyncObj, which holds the term, the vote and the role

This package may import `storage`, `transport` and the layers below them, but not `node`.
"""
