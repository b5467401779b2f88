"""The plan of a simulated run, and how it is drawn from a seed."""
