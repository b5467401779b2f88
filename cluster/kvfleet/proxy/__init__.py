"""HAProxy on one host: its configuration, backends, certificates and firewall.

May import `deploy` and the packages below it.
"""
