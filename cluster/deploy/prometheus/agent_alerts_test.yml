rule_files:
- agent_alerts.yml
evaluation_interval: 1m
tests:
- name: AgentDown fires
  interval: 1m
  input_series:
  - series: up{job="kv-agent",instance="web-1"}
    values: '0x20'
  alert_rule_test:
  - eval_time: 12m
    alertname: AgentDown
    exp_alerts:
    - exp_labels:
        severity: warning
        job: kv-agent
        instance: web-1
      exp_annotations:
        summary: The agent web-1 does not answer
        description: 'What runs on that host goes on, but nobody checks it, and programs there find no services. Start the
          agent again: it goes on with what it has on its disk.'
        runbook: docs/runbooks/service-alerts.md#agentdown
- name: AgentDown does not fire
  interval: 1m
  input_series:
  - series: up{job="kv-agent",instance="web-1"}
    values: 1x20
  alert_rule_test:
  - eval_time: 12m
    alertname: AgentDown
    exp_alerts: []
- name: AgentBehind fires
  interval: 1m
  input_series:
  - series: fleet_agent_age_seconds{job="kv-agent",instance="web-1"}
    values: 40+60x20
  alert_rule_test:
  - eval_time: 12m
    alertname: AgentBehind
    exp_alerts:
    - exp_labels:
        severity: warning
        job: kv-agent
        instance: web-1
      exp_annotations:
        summary: web-1 cannot reach the store
        description: It goes on telling what it knew last. If all agents say so, the store has no majority; if one does,
          look at its network, and at `problems` in GET /v1/agent.
        runbook: docs/runbooks/service-alerts.md#agentbehind
- name: AgentBehind does not fire
  interval: 1m
  input_series:
  - series: fleet_agent_age_seconds{job="kv-agent",instance="web-1"}
    values: 1x20
  alert_rule_test:
  - eval_time: 12m
    alertname: AgentBehind
    exp_alerts: []
- name: InstanceUnhealthy fires
  interval: 1m
  input_series:
  - series: fleet_own_instances_unhealthy{job="kv-agent",instance="web-1"}
    values: 2x20
  alert_rule_test:
  - eval_time: 12m
    alertname: InstanceUnhealthy
    exp_alerts:
    - exp_labels:
        severity: warning
        job: kv-agent
        instance: web-1
      exp_annotations:
        summary: 2 instances on web-1 are unhealthy
        description: Their checks fail, so they get no requests. `kv service show NAME` says why each of them does; an instance
          that is not to come back is taken out by `kv service deregister`.
        runbook: docs/runbooks/service-alerts.md#instanceunhealthy
- name: InstanceUnhealthy does not fire
  interval: 1m
  input_series:
  - series: fleet_own_instances_unhealthy{job="kv-agent",instance="web-1"}
    values: 2 2 0x20
  alert_rule_test:
  - eval_time: 12m
    alertname: InstanceUnhealthy
    exp_alerts: []
- name: HostSilent fires
  interval: 1m
  input_series:
  - series: fleet_hosts_silent{job="kv-agent",instance="web-1"}
    values: 1x20
  alert_rule_test:
  - eval_time: 12m
    alertname: HostSilent
    exp_alerts:
    - exp_labels:
        severity: warning
        job: kv-agent
      exp_annotations:
        summary: 1 hosts with services are silent
        description: 'The lease of their agents has ended: the host, its agent or its network is gone. Their instances are
          told only where too few others are left, and forgotten after an hour. GET /v1/hosts names them.'
        runbook: docs/runbooks/service-alerts.md#hostsilent
- name: HostSilent does not fire
  interval: 1m
  input_series:
  - series: fleet_hosts_silent{job="kv-agent",instance="web-1"}
    values: '0x20'
  alert_rule_test:
  - eval_time: 12m
    alertname: HostSilent
    exp_alerts: []
- name: HostsVanishedTogether fires
  interval: 1m
  input_series:
  - series: fleet_hosts_vanished_together{job="kv-agent",instance="web-1"}
    values: 1x20
  alert_rule_test:
  - eval_time: 12m
    alertname: HostsVanishedTogether
    exp_alerts:
    - exp_labels:
        severity: critical
        job: kv-agent
      exp_annotations:
        summary: A third of the hosts fell silent together
        description: 'More is wrong than these hosts: usually the network between them and the store. Until it is over,
          no instance is taken out of any answer because its host is silent.'
        runbook: docs/runbooks/service-alerts.md#hostsvanishedtogether
- name: HostsVanishedTogether does not fire
  interval: 1m
  input_series:
  - series: fleet_hosts_vanished_together{job="kv-agent",instance="web-1"}
    values: '0x20'
  alert_rule_test:
  - eval_time: 12m
    alertname: HostsVanishedTogether
    exp_alerts: []
- name: ServiceDown fires
  interval: 1m
  input_series:
  - series: fleet_deployed_instances_ready{job="kv-agent",instance="web-1",service="shop"}
    values: '0x20'
  - series: fleet_deployed_instances_wanted{job="kv-agent",instance="web-1",service="shop"}
    values: 3x20
  alert_rule_test:
  - eval_time: 12m
    alertname: ServiceDown
    exp_alerts:
    - exp_labels:
        severity: critical
        job: kv-agent
        service: shop
      exp_annotations:
        summary: No instance of shop is ready
        description: Nobody answers its requests, and the fleet has not mended that. `kv service show NAME` says how its
          instances are, `kv logs NAME` what they print, and `kv deploy rollback NAME` goes back to an earlier release.
        runbook: docs/runbooks/service-alerts.md#servicedown
- name: ServiceDown does not fire
  interval: 1m
  input_series:
  - series: fleet_deployed_instances_ready{job="kv-agent",instance="web-1",service="shop"}
    values: 1x20
  - series: fleet_deployed_instances_wanted{job="kv-agent",instance="web-1",service="shop"}
    values: 3x20
  - series: fleet_deployed_instances_ready{job="kv-agent",instance="web-1",service="off"}
    values: '0x20'
  - series: fleet_deployed_instances_wanted{job="kv-agent",instance="web-1",service="off"}
    values: '0x20'
  alert_rule_test:
  - eval_time: 12m
    alertname: ServiceDown
    exp_alerts: []
- name: InstancesMissing fires
  interval: 1m
  input_series:
  - series: fleet_deployed_instances_ready{job="kv-agent",instance="web-1",service="shop"}
    values: 2x20
  - series: fleet_deployed_instances_wanted{job="kv-agent",instance="web-1",service="shop"}
    values: 3x20
  alert_rule_test:
  - eval_time: 12m
    alertname: InstancesMissing
    exp_alerts:
    - exp_labels:
        severity: warning
        job: kv-agent
        service: shop
      exp_annotations:
        summary: 2 instances of shop are ready, which is too few
        description: Some end again and again, or no host may run more of them. `kv service show NAME` says why, and `kv deploy
          status` whether a new release is on its way.
        runbook: docs/runbooks/service-alerts.md#instancesmissing
- name: InstancesMissing does not fire
  interval: 1m
  input_series:
  - series: fleet_deployed_instances_ready{job="kv-agent",instance="web-1",service="shop"}
    values: 2 2 2 3x20
  - series: fleet_deployed_instances_wanted{job="kv-agent",instance="web-1",service="shop"}
    values: 3x22
  alert_rule_test:
  - eval_time: 12m
    alertname: InstancesMissing
    exp_alerts: []
- name: ServiceAtMaximum fires
  interval: 1m
  input_series:
  - series: fleet_service_load{job="kv-agent",instance="web-1",service="shop",figure="cpu"}
    values: 1.2x20
  - series: fleet_deployed_instances_wanted{job="kv-agent",instance="web-1",service="shop"}
    values: 10x20
  - series: fleet_deployed_instances_max{job="kv-agent",instance="web-1",service="shop"}
    values: 10x20
  alert_rule_test:
  - eval_time: 12m
    alertname: ServiceAtMaximum
    exp_alerts:
    - exp_labels:
        severity: warning
        job: kv-agent
        service: shop
      exp_annotations:
        summary: shop is overloaded and cannot grow
        description: It has its maximum number of instances. `kv deploy status` names the figure that is above its threshold.
        runbook: docs/runbooks/service-alerts.md#serviceatmaximum
- name: ServiceAtMaximum does not fire
  interval: 1m
  input_series:
  - series: fleet_service_load{job="kv-agent",instance="web-1",service="shop",figure="cpu"}
    values: 1.2x20
  - series: fleet_deployed_instances_wanted{job="kv-agent",instance="web-1",service="shop"}
    values: 8x20
  - series: fleet_deployed_instances_max{job="kv-agent",instance="web-1",service="shop"}
    values: 10x20
  alert_rule_test:
  - eval_time: 12m
    alertname: ServiceAtMaximum
    exp_alerts: []
- name: ProxyBehind fires
  interval: 1m
  input_series:
  - series: fleet_proxy_behind{job="kv-agent",instance="web-1"}
    values: 1x20
  alert_rule_test:
  - eval_time: 12m
    alertname: ProxyBehind
    exp_alerts:
    - exp_labels:
        severity: critical
        job: kv-agent
        instance: web-1
      exp_annotations:
        summary: HAProxy on web-1 does not follow the services
        description: It does not run, or does not take its configuration, so that requests fail or go to instances that
          are gone. GET /v1/agent on that host says why, and so does `kv logs haproxy`.
        runbook: docs/runbooks/service-alerts.md#proxybehind
- name: ProxyBehind does not fire
  interval: 1m
  input_series:
  - series: fleet_proxy_behind{job="kv-agent",instance="web-1"}
    values: '0x20'
  alert_rule_test:
  - eval_time: 12m
    alertname: ProxyBehind
    exp_alerts: []
- name: EventsDropped fires
  interval: 1m
  input_series:
  - series: fleet_events_dropped_total{job="kv-agent",instance="web-1",stream="schedules"}
    values: 0x8 1x10
  alert_rule_test:
  - eval_time: 12m
    alertname: EventsDropped
    exp_alerts:
    - exp_labels:
        severity: warning
        job: kv-agent
        instance: web-1
        stream: schedules
      exp_annotations:
        summary: web-1 cannot publish to the stream schedules
        description: Its changes take effect, but those who follow the stream do not learn of them. The agent's log says
          why, under "cannot publish events".
        runbook: docs/runbooks/service-alerts.md#eventsdropped
- name: EventsDropped does not fire
  interval: 1m
  input_series:
  - series: fleet_events_dropped_total{job="kv-agent",instance="web-1",stream="schedules"}
    values: 3x20
  alert_rule_test:
  - eval_time: 12m
    alertname: EventsDropped
    exp_alerts: []
