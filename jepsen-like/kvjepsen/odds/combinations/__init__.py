"""Tries every combination of a few faults on simulated clusters, and checks that a working majority serves.

`plan` lists the combinations and predicts what each must serve, `trial` runs one, `results` runs and stores many, and
`page` draws their pauses.

May import the rest of the harness and the packages below it, but not `kvcli`.
"""
