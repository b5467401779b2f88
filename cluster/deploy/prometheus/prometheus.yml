# An example for Prometheus: three nodes, scraped every 15 seconds, with the rules beside it. Checked here:
# `promtool check config` accepts it; a Prometheus with the same rules ran against real clusters.
#
# With TLS: `scheme: https` and `tls_config: {ca_file: ...}`. With `metrics_private`, add `cert_file` and `key_file` of a
# user's client certificate; a token would expire. `kv cluster init` writes such a job.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml
  - agent_alerts.yml

scrape_configs:
  - job_name: kvstore
    static_configs:
      - targets:
          - 127.0.0.1:8480
          - 127.0.0.1:8482
          - 127.0.0.1:8484
  # The agents of hosts, and what runs there, as the agent beside this Prometheus knows it (docs/services/discovery.md).
  - job_name: kv-agent
    static_configs:
      - targets:
          - 127.0.0.1:8490
  - job_name: services
    http_sd_configs:
      - url: http://127.0.0.1:8490/v1/targets
