"""Running `kv` and checking its output."""
