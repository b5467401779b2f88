"""Programs that `tests/run.sh` runs besides pytest."""
