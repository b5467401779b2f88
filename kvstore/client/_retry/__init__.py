"""The retry loop, and what an attempt needs: an endpoint, a token and a session. failover.py has the rules."""
