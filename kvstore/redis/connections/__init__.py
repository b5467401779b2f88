"""A client's connection: it reads commands, executes them in order, and writes their replies.

connection.py           the dispatch of commands
batches.py              consecutive GETs or SETs, which go to the node together
checks.py               what refuses a command before it runs
execution.py            runs one command that waits for the store
pipeline.py             consecutive writes that share an atomic batch
pipelined_reads.py      consecutive reads that share a wait for the cluster
input.py, output.py     the bounded queues between the socket and the commands
retries.py              which errors invite the client to retry
destructive_reads.py    the writes that lose data if a library repeats them
refused_pipeline.py     the errors for a pipeline that does not fit into memory
access.py               what a command needs of `kvstore.service`: its permission check and its audit record
subscription_guard.py   ends the subscriptions of users who have lost their permission
handouts.py             whether the client has received the elements that were popped for it

May import the parts that `kvstore.redis` lists below it, and the layers below that package.
"""
