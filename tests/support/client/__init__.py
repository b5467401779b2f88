"""What applications do with the Python client, run while a node fails: on simulated nodes and on real ones."""
