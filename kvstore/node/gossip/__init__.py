"""What members report to each other outside the log: subscriber counts and token renewals.

May import the parts that `kvstore.node` lists below it, and the layers below that package.
"""
