"""The workload `model`: random requests with all options, which `kvjepsen.checking.replay` judges exactly.

requests   draws the requests
wire       translates them to HTTP and back, with `values`
clients    sends and records them
watchers   records what watches deliver, with `library_watches`
workload   runs all that on a real cluster; `kvjepsen.simulator.workloads.model` does so on a simulated one
"""
