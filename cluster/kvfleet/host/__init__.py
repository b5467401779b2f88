"""One host's part in a deployment: it prepares releases, runs its assignments and reports on them.

May import `proxy`, `deploy` and the packages below them.
"""
