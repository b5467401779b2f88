"""What all services build on: their context, calls between members, timeouts, alarms and the data directory.

May import the parts that `kvstore.node` lists below it, and the layers below that package.
"""
