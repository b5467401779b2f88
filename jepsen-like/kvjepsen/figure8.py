"""The entry point `python -m kvjepsen.figure8`, which runs the Raft figure 8 scenario of `kvjepsen.directed`."""

from kvjepsen.directed import main

if __name__ == "__main__":
    main()
