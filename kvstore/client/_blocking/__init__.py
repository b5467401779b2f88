"""What the blocking client (sync.py) runs on: an event loop in a thread."""
