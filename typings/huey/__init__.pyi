"""What kvstore.huey uses of huey, which ships no types."""
