"""What simulated nodes run with: wall clocks, the speed of disks and links, small internal sizes, and servers."""
