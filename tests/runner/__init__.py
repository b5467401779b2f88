"""The program behind `tests/run.sh`: it runs stages, and records which have passed on which commit."""
