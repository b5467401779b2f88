# Alert rules for the agents of hosts (`kv agent`), whose scrape job is called "kv-agent". `runbook` is a heading of
# docs/runbooks/service-alerts.md.
groups:
  - name: kv-agent
    rules:
      - alert: AgentDown
        expr: >-
          up{job="kv-agent"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'The agent {{ $labels.instance }} does not answer'
          description: >-
            What runs on that host goes on, but nobody checks it, and programs there find no services. Start the agent
            again: it goes on with what it has on its disk.
          runbook: docs/runbooks/service-alerts.md#agentdown
      - alert: AgentBehind
        expr: >-
          (fleet_agent_age_seconds{job="kv-agent"} > 30) or (fleet_agent_age_seconds{job="kv-agent"} < 0)
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} cannot reach the store'
          description: >-
            It goes on telling what it knew last. If all agents say so, the store has no majority; if one does, look at
            its network, and at `problems` in GET /v1/agent.
          runbook: docs/runbooks/service-alerts.md#agentbehind
      - alert: InstanceUnhealthy
        expr: >-
          fleet_own_instances_unhealthy{job="kv-agent"} > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} instances on {{ $labels.instance }} are unhealthy'
          description: >-
            Their checks fail, so they get no requests. `kv service show NAME` says why each of them does; an instance that is
            not to come back is taken out by `kv service deregister`.
          runbook: docs/runbooks/service-alerts.md#instanceunhealthy
      - alert: HostSilent
        expr: >-
          max by (job) (fleet_hosts_silent{job="kv-agent"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} hosts with services are silent'
          description: >-
            The lease of their agents has ended: the host, its agent or its network is gone. Their instances are told only
            where too few others are left, and forgotten after an hour. GET /v1/hosts names them.
          runbook: docs/runbooks/service-alerts.md#hostsilent
      - alert: HostsVanishedTogether
        expr: >-
          max by (job) (fleet_hosts_vanished_together{job="kv-agent"}) == 1
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: 'A third of the hosts fell silent together'
          description: >-
            More is wrong than these hosts: usually the network between them and the store. Until it is over, no instance
            is taken out of any answer because its host is silent.
          runbook: docs/runbooks/service-alerts.md#hostsvanishedtogether
      - alert: ServiceDown
        expr: >-
          (max by (job, service) (fleet_deployed_instances_ready{job="kv-agent"}) == 0)
          and (max by (job, service) (fleet_deployed_instances_wanted{job="kv-agent"}) > 0)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: 'No instance of {{ $labels.service }} is ready'
          description: >-
            Nobody answers its requests, and the fleet has not mended that. `kv service show NAME` says how its instances
            are, `kv logs NAME` what they print, and `kv deploy rollback NAME` goes back to an earlier release.
          runbook: docs/runbooks/service-alerts.md#servicedown
      - alert: InstancesMissing
        expr: >-
          max by (job, service) (fleet_deployed_instances_ready{job="kv-agent"})
          < max by (job, service) (fleet_deployed_instances_wanted{job="kv-agent"})
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} instances of {{ $labels.service }} are ready, which is too few'
          description: >-
            Some end again and again, or no host may run more of them. `kv service show NAME` says why, and
            `kv deploy status` whether a new release is on its way.
          runbook: docs/runbooks/service-alerts.md#instancesmissing
      - alert: ServiceAtMaximum
        expr: >-
          max by (job, service) (fleet_service_load{job="kv-agent"}) > 1
          and max by (job, service) (fleet_deployed_instances_wanted{job="kv-agent"})
          >= max by (job, service) (fleet_deployed_instances_max{job="kv-agent"})
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.service }} is overloaded and cannot grow'
          description: >-
            It has its maximum number of instances. `kv deploy status` names the figure that is above its threshold.
          runbook: docs/runbooks/service-alerts.md#serviceatmaximum
      - alert: ProxyBehind
        expr: >-
          fleet_proxy_behind{job="kv-agent"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: 'HAProxy on {{ $labels.instance }} does not follow the services'
          description: >-
            It does not run, or does not take its configuration, so that requests fail or go to instances that are gone.
            GET /v1/agent on that host says why, and so does `kv logs haproxy`.
          runbook: docs/runbooks/service-alerts.md#proxybehind
      - alert: EventsDropped
        expr: >-
          increase(fleet_events_dropped_total{job="kv-agent"}[10m]) > 0
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} cannot publish to the stream {{ $labels.stream }}'
          description: >-
            Its changes take effect, but those who follow the stream do not learn of them. The agent's log says why,
            under "cannot publish events".
          runbook: docs/runbooks/service-alerts.md#eventsdropped
