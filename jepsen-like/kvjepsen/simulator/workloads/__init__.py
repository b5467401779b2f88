"""The clients of a simulated run. Each workload is a `base.SimWorkload`, and `kinds` creates those of a plan."""
