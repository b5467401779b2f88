"""Makes each alert of `cluster/deploy/prometheus/alerts.yml` fire on a real cluster, by injecting its fault."""
