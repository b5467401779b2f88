"""The way into the leader's log: its queue of proposals, and the checks of quota, backlog and feature level.

May import the parts that `kvstore.node` lists below it, and the layers below that package.
"""
