"""The tables that record what happened when: the history of changes, deletes, and corrections of log time.

May import the parts that `kvstore.state` lists below it, and the layers below that package.
"""
