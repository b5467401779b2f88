"""The elected controller, which carries out rollouts, canaries and autoscaling.

May import `deploy` and the packages below it.
"""
