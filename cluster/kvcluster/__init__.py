"""Local clusters of real processes: their names, ports and files, and a supervisor that starts and stops them.
`production` prepares and installs clusters on separate hosts.

May import `kvstore`.
"""
