# Unit tests of the rules, for `promtool test rules alerts_test.yml`: each alert fires where it should, with its
# labels and words, and does not where it should not.
rule_files:
  - alerts.yml
evaluation_interval: 1m

tests:
  - name: KvNodeDown fires
    interval: 1m
    input_series:
      - series: 'up{job="kvstore",instance="n1"}'
        values: '1x10 0x30'
      - series: 'kv_tls_certificate_expires_seconds{job="kvstore",instance="n1"}'
        values: '99999999x10 stale'
      - series: 'up{job="kvstore",instance="n2"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvNodeDown
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: n1
              job: kvstore
            exp_annotations:
              summary: 'n1 does not respond'
              description: >-
                The node's process has ended, hangs, or cannot be reached. Check its log and its machine, and start
                it again with the same settings. If its disk is lost, replace the member instead.
              runbook: docs/runbooks/node-down.md
  - name: KvNodeDown does not fire
    interval: 1m
    input_series:
      - series: 'up{job="kvstore",instance="n1"}'
        values: '1x40'
      - series: 'up{job="kvstore",instance="n2"}'
        values: '1x10 0x30'
      - series: 'kv_tls_certificate_expires_seconds{job="kvstore",instance="n2"}'
        values: '600x10 stale'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvNodeDown
        exp_alerts: []
  - name: KvMajorityDown fires
    interval: 1m
    input_series:
      - series: 'up{job="kvstore",instance="n1"}'
        values: '1x11 0x30'
      - series: 'up{job="kvstore",instance="n2"}'
        values: '1x5 0x30'
      - series: 'up{job="kvstore",instance="n3"}'
        values: '1x5 0x30'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvMajorityDown
        exp_alerts:
          - exp_labels:
              severity: critical
              job: kvstore
            exp_annotations:
              summary: 'No majority of the nodes responds'
              description: >-
                The cluster is down, or Prometheus cannot reach it. Start the nodes again with their disks. Once a
                majority runs, every write that was acknowledged at level quorum is available again.
              runbook: docs/runbooks/alerts.md#kvmajoritydown
  - name: KvMajorityDown does not fire
    interval: 1m
    input_series:
      - series: 'up{job="kvstore",instance="n1"}'
        values: '1x40'
      - series: 'kv_raft_has_leader{job="kvstore",instance="n1"}'
        values: '1x40'
      - series: 'up{job="kvstore",instance="n2"}'
        values: '0x40'
      - series: 'up{job="kvstore",instance="n3"}'
        values: '0x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvMajorityDown
        exp_alerts: []
  - name: KvNoLeader fires
    interval: 1m
    input_series:
      - series: 'kv_raft_has_leader{job="kvstore",instance="n1"}'
        values: '1x10 0x30'
      - series: 'kv_raft_has_leader{job="kvstore",instance="n2"}'
        values: '1x10 0x30'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvNoLeader
        exp_alerts:
          - exp_labels:
              severity: critical
              job: kvstore
            exp_annotations:
              summary: 'No node has a leader: writes and quorum reads are refused'
              description: >-
                A majority of the voters is down, or the voters cannot reach each other. Bring members back until a
                majority runs. Writes that were acknowledged at level quorum are then available again.
              runbook: docs/runbooks/majority-lost.md
  - name: KvNoLeader does not fire
    interval: 1m
    input_series:
      - series: 'kv_raft_has_leader{job="kvstore",instance="n1"}'
        values: '0x40'
      - series: 'kv_raft_has_leader{job="kvstore",instance="n2"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvNoLeader
        exp_alerts: []
  - name: KvMemberUnreachable fires
    interval: 1m
    input_series:
      - series: 'kv_raft_member_reachable{job="kvstore",instance="n1",member="n3"}'
        values: '0x40'
      - series: 'kv_raft_is_leader{job="kvstore",instance="n1"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvMemberUnreachable
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: n1
              job: kvstore
              member: n3
            exp_annotations:
              summary: 'The leader cannot reach n3'
              description: >-
                The member is down, hangs, or is cut off from the leader, though Prometheus may
                still reach it. Writes at level all are refused meanwhile. Look at the member, then
                at the network between the peer ports.
              runbook: docs/runbooks/node-down.md
  - name: KvMemberUnreachable does not fire
    interval: 1m
    input_series:
      - series: 'kv_raft_member_reachable{job="kvstore",instance="n2",member="n3"}'
        values: '0x40'
      - series: 'kv_raft_is_leader{job="kvstore",instance="n2"}'
        values: '0x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvMemberUnreachable
        exp_alerts: []
  - name: KvQuorumMarginZero fires
    interval: 1m
    input_series:
      - series: 'kv_raft_quorum_margin{job="kvstore",instance="n1"}'
        values: '0x40'
      - series: 'kv_raft_quorum_margin{job="kvstore",instance="n2"}'
        values: '-1x40'
      - series: 'kv_raft_voters{job="kvstore",instance="n1"}'
        values: '3x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvQuorumMarginZero
        exp_alerts:
          - exp_labels:
              severity: critical
              job: kvstore
            exp_annotations:
              summary: 'One more failure stops the cluster'
              description: >-
                The voters that remain are exactly a majority. Before anything else, bring a voter back, or replace
                one that is permanently lost.
              runbook: docs/runbooks/node-down.md
  - name: KvQuorumMarginZero does not fire
    interval: 1m
    input_series:
      - series: 'kv_raft_quorum_margin{job="kvstore",instance="n1"}'
        values: '0x40'
      - series: 'kv_raft_voters{job="kvstore",instance="n1"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvQuorumMarginZero
        exp_alerts: []
  - name: KvLeaderChangesOften fires
    interval: 1m
    input_series:
      - series: 'kv_raft_leader_changes_total{job="kvstore",instance="n1"}'
        values: '1+1x40'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvLeaderChangesOften
        exp_alerts:
          - exp_labels:
              severity: warning
              job: kvstore
            exp_annotations:
              summary: 'The leader has changed 10 times in ten minutes'
              description: >-
                Each change costs about an election timeout. kv_raft_step_downs_total shows why leaders step down, and
                GET /debug/trace shows the order of events. The usual causes are slow disks, overloaded machines and a
                lossy network. Consider raising election_ms_min.
              runbook: docs/runbooks/alerts.md#kvleaderchangesoften
  - name: KvLeaderChangesOften does not fire
    interval: 1m
    input_series:
      - series: 'kv_raft_leader_changes_total{job="kvstore",instance="n1"}'
        values: '1x20 2x20'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvLeaderChangesOften
        exp_alerts: []
  - name: KvCommitStalled fires
    interval: 1m
    input_series:
      - series: 'kv_raft_commit_stalled_seconds{job="kvstore",instance="n1"}'
        values: '0x10 60+60x10'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvCommitStalled
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: n1
              job: kvstore
            exp_annotations:
              summary: 'The leader n1 has stopped committing entries'
              description: >-
                Entries have been uncommitted for more than ten seconds although the followers respond to the leader.
                Their disks are full or stalled, or the entries do not reach them. kv_raft_member_lag_entries shows
                which followers lag.
              runbook: docs/runbooks/alerts.md#kvcommitstalled
  - name: KvCommitStalled does not fire
    interval: 1m
    input_series:
      - series: 'kv_raft_commit_stalled_seconds{job="kvstore",instance="n1"}'
        values: '9x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvCommitStalled
        exp_alerts: []
  - name: KvPacketLoss fires
    interval: 1m
    input_series:
      - series: 'kv_peer_packet_loss_ratio{job="kvstore",instance="n1",member="n2"}'
        values: '0.1x8 0.02 0.1x30'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvPacketLoss
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: n1
              job: kvstore
              member: n2
            exp_annotations:
              summary: 'n1 loses 10% of its packets to n2'
              description: >-
                Each lost packet can delay requests by 200 ms or more. Check the network of the host that the lossy
                links have in common. If that host leads, kv doctor names a better leader for kv member transfer.
              runbook: docs/runbooks/alerts.md#kvpacketloss
  - name: KvPacketLoss does not fire
    interval: 1m
    input_series:
      - series: 'kv_peer_packet_loss_ratio{job="kvstore",instance="n1",member="n2"}'
        values: '0.02x40'
      - series: 'kv_peer_packet_loss_ratio{job="kvstore",instance="n1",member="n3"}'
        values: '0x9 0.5 0.5 0x30'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvPacketLoss
        exp_alerts: []
  - name: KvFsyncSlow fires
    interval: 1m
    input_series:
      - series: 'kv_journal_sync_seconds_bucket{job="kvstore",instance="n1",le="0.1"}'
        values: '0x40'
      - series: 'kv_journal_sync_seconds_bucket{job="kvstore",instance="n1",le="0.25"}'
        values: '0+60x40'
      - series: 'kv_journal_sync_seconds_bucket{job="kvstore",instance="n1",le="+Inf"}'
        values: '0+60x40'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvFsyncSlow
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: n1
              job: kvstore
            exp_annotations:
              summary: 'The 99th percentile of fsync time on n1 is above 100 ms'
              description: >-
                Quorum writes wait for the fastest majority, so one slow disk delays only writes at the levels all and
                one. Do not transfer leadership. Check for other users of the disk, a throttled volume, or a failing
                disk.
              runbook: docs/runbooks/alerts.md#kvfsyncslow
  - name: KvFsyncSlow does not fire
    interval: 1m
    input_series:
      - series: 'kv_journal_sync_seconds_bucket{job="kvstore",instance="n1",le="0.1"}'
        values: '0+60x40'
      - series: 'kv_journal_sync_seconds_bucket{job="kvstore",instance="n1",le="0.25"}'
        values: '0+60x40'
      - series: 'kv_journal_sync_seconds_bucket{job="kvstore",instance="n1",le="+Inf"}'
        values: '0+60x40'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvFsyncSlow
        exp_alerts: []
  - name: KvEventLoopLags fires
    interval: 1m
    input_series:
      - series: 'kv_event_loop_lag_seconds_bucket{job="kvstore",instance="n1",le="0.25"}'
        values: '0+1200x20'
      - series: 'kv_event_loop_lag_seconds_count{job="kvstore",instance="n1"}'
        values: '0+1201x20'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvEventLoopLags
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: n1
              job: kvstore
            exp_annotations:
              summary: 'n1 stalls repeatedly for more than 250 ms'
              description: >-
                Heartbeats and requests are delayed by each stall, so elections may follow. Look for CPU throttling,
                other busy processes, swap and pauses of the virtual machine.
              runbook: docs/runbooks/alerts.md#kveventlooplags
  - name: KvEventLoopLags does not fire
    interval: 1m
    input_series:
      - series: 'kv_event_loop_lag_seconds_bucket{job="kvstore",instance="n1",le="0.25"}'
        values: '0+1200x20'
      - series: 'kv_event_loop_lag_seconds_count{job="kvstore",instance="n1"}'
        values: '0+1200x5 7201+1200x14'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvEventLoopLags
        exp_alerts: []
  - name: KvDiskNearlyFull fires
    interval: 1m
    input_series:
      - series: 'kv_disk_free_bytes{job="kvstore",instance="n1"}'
        values: '5x40'
      - series: 'kv_disk_size_bytes{job="kvstore",instance="n1"}'
        values: '100x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvDiskNearlyFull
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: n1
              job: kvstore
            exp_annotations:
              summary: 'n1 has 5% of its disk left'
              description: >-
                Free space before the node refuses entries: remove old backups and unrelated files, delete keys, or
                enlarge the volume. While a snapshot is written, the disk must hold both it and the previous one.
              runbook: docs/runbooks/disk-full.md
  - name: KvDiskNearlyFull does not fire
    interval: 1m
    input_series:
      - series: 'kv_disk_free_bytes{job="kvstore",instance="n1"}'
        values: '11x40'
      - series: 'kv_disk_size_bytes{job="kvstore",instance="n1"}'
        values: '100x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvDiskNearlyFull
        exp_alerts: []
  - name: KvStorageFull fires
    interval: 1m
    input_series:
      - series: 'kv_storage_full{job="kvstore",instance="n1"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvStorageFull
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: n1
              job: kvstore
            exp_annotations:
              summary: 'n1 has no room for new entries'
              description: >-
                The node accepts only deletes, while its reserve lasts. Once a majority is in this state, writes are
                refused with 507; reads still work. Free disk space, and the node recovers by itself. Deleting keys may
                not suffice.
              runbook: docs/runbooks/disk-full.md
  - name: KvStorageFull does not fire
    interval: 1m
    input_series:
      - series: 'kv_storage_full{job="kvstore",instance="n1"}'
        values: '0x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvStorageFull
        exp_alerts: []
  - name: KvDataNearlyFull fires
    interval: 1m
    input_series:
      - series: 'kv_data_bytes{job="kvstore",instance="n1"}'
        values: '10x10 90x30'
      - series: 'kv_data_limit_bytes{job="kvstore",instance="n1"}'
        values: '100x40'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvDataNearlyFull
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: n1
              job: kvstore
            exp_annotations:
              summary: 'Stored data on n1 is at 90% of its limit'
              description: >-
                Puts are refused once data_bytes_max is reached. Find the client that writes the most and delete keys,
                or add memory and raise the setting on every node.
              runbook: docs/runbooks/store-full.md
  - name: KvDataNearlyFull does not fire
    interval: 1m
    input_series:
      - series: 'kv_data_bytes{job="kvstore",instance="n1"}'
        values: '10x10 70x30'
      - series: 'kv_data_limit_bytes{job="kvstore",instance="n1"}'
        values: '100x40'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvDataNearlyFull
        exp_alerts: []
  - name: KvDataFull fires
    interval: 1m
    input_series:
      - series: 'kv_data_bytes{job="kvstore",instance="n1"}'
        values: '10x10 101x30'
      - series: 'kv_data_limit_bytes{job="kvstore",instance="n1"}'
        values: '100x40'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvDataFull
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: n1
              job: kvstore
            exp_annotations:
              summary: 'Stored data on n1 has reached data_bytes_max'
              description: >-
                Puts are refused with 507; reads and deletes still work. Stop the client that writes too much and
                delete its keys. Writes resume as soon as the data is below the limit.
              runbook: docs/runbooks/store-full.md
  - name: KvDataFull does not fire
    interval: 1m
    input_series:
      - series: 'kv_data_bytes{job="kvstore",instance="n1"}'
        values: '10x10 99x30'
      - series: 'kv_data_limit_bytes{job="kvstore",instance="n1"}'
        values: '100x40'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvDataFull
        exp_alerts: []
  - name: KvDatabaseNearlyFull fires
    interval: 1m
    input_series:
      - series: 'kv_database_unevictable_bytes{job="kvstore",instance="n1",database="2"}'
        values: '10x10 90x30'
      - series: 'kv_database_limit_bytes{job="kvstore",instance="n1",database="2"}'
        values: '100x40'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvDatabaseNearlyFull
        exp_alerts:
          - exp_labels:
              severity: warning
              database: '2'
              job: kvstore
            exp_annotations:
              summary: 'Keys that Redis database 2 cannot evict take 90% of its bound'
              description: >-
                At 100% the database refuses writes. Find the keys with kv du --database, and delete them or give them
                a time to live. Or raise the bound, or change the eviction policy.
              runbook: docs/runbooks/store-full.md
  - name: KvDatabaseNearlyFull does not fire
    interval: 1m
    input_series:
      - series: 'kv_database_unevictable_bytes{job="kvstore",instance="n1",database="2"}'
        values: '10x10 70x30'
      - series: 'kv_database_limit_bytes{job="kvstore",instance="n1",database="2"}'
        values: '100x40'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvDatabaseNearlyFull
        exp_alerts: []
  - name: KvDatabaseFull fires
    interval: 1m
    input_series:
      - series: 'kv_database_unevictable_bytes{job="kvstore",instance="n1",database="2"}'
        values: '10x10 101x30'
      - series: 'kv_database_limit_bytes{job="kvstore",instance="n1",database="2"}'
        values: '100x40'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvDatabaseFull
        exp_alerts:
          - exp_labels:
              severity: critical
              database: '2'
              job: kvstore
            exp_annotations:
              summary: 'Redis database 2 has reached its bound, and can evict no key'
              description: >-
                Its writes are refused with STORAGEFULL; other databases still work. Delete keys, raise the bound, or
                change the eviction policy.
              runbook: docs/runbooks/store-full.md
  - name: KvDatabaseFull does not fire
    interval: 1m
    input_series:
      - series: 'kv_database_unevictable_bytes{job="kvstore",instance="n1",database="2"}'
        values: '10x10 90x30'
      - series: 'kv_database_limit_bytes{job="kvstore",instance="n1",database="2"}'
        values: '100x40'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvDatabaseFull
        exp_alerts: []
  - name: KvMemoryLow fires
    interval: 1m
    input_series:
      - series: 'kv_alarms{job="kvstore",instance="n1",code="memory_low"}'
        values: '0x10 1x30'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvMemoryLow
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: n1
              job: kvstore
            exp_annotations:
              summary: 'n1 is close to its memory limit'
              description: >-
                All members refuse writes that add data; reads, deletes and locks still work. Delete keys, or give the
                node more memory.
              runbook: docs/runbooks/store-full.md
  - name: KvMemoryLow does not fire
    interval: 1m
    input_series:
      - series: 'kv_alarms{job="kvstore",instance="n1",code="memory_low"}'
        values: '0x40'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvMemoryLow
        exp_alerts: []
  - name: KvIntentsStuck fires
    interval: 1m
    input_series:
      - series: 'kv_intents_oldest_seconds{job="kvstore",instance="n1"}'
        values: '60x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvIntentsStuck
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: n1
              job: kvstore
            exp_annotations:
              summary: 'Writes at level one on n1 have been unreplicated for 1m 0s'
              description: >-
                These writes exist only on this node's disk until a leader replicates them. The node has no leader, or
                is cut off from it. Do not remove the member or its disk, or the writes will be lost.
              runbook: docs/runbooks/alerts.md#kvintentsstuck
  - name: KvIntentsStuck does not fire
    interval: 1m
    input_series:
      - series: 'kv_intents_oldest_seconds{job="kvstore",instance="n1"}'
        values: '2x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvIntentsStuck
        exp_alerts: []
  - name: KvMemberStale fires
    interval: 1m
    input_series:
      # n2 is not very stale, but it cannot serve.
      - series: 'kv_staleness_seconds{job="kvstore",instance="n2"}'
        values: '4x40'
      - series: 'kv_ready{job="kvstore",instance="n2"}'
        values: '0x40'
      - series: 'kv_staleness_seconds{job="kvstore",instance="n1"}'
        values: '30x40'
      - series: 'kv_raft_has_leader{job="kvstore",instance="n1"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvMemberStale
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: n1
              job: kvstore
            exp_annotations:
              summary: 'The applied state of n1 is 30s old'
              description: >-
                There is a leader, but this node cannot keep up with it or cannot reach it. Reads at level one from
                this node return data that old. Check its CPU, its disk, and the network to the leader.
              runbook: docs/runbooks/alerts.md#kvmemberstale
          - exp_labels:
              severity: warning
              instance: n2
              job: kvstore
            exp_annotations:
              summary: 'The applied state of n2 is 4s old'
              description: >-
                There is a leader, but this node cannot keep up with it or cannot reach it. Reads at level one from
                this node return data that old. Check its CPU, its disk, and the network to the leader.
              runbook: docs/runbooks/alerts.md#kvmemberstale
  - name: KvMemberStale does not fire
    interval: 1m
    input_series:
      - series: 'kv_staleness_seconds{job="kvstore",instance="n1"}'
        values: '30x40'
      - series: 'kv_raft_has_leader{job="kvstore",instance="n1"}'
        values: '0x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvMemberStale
        exp_alerts: []
  - name: KvDivergence fires
    interval: 1m
    input_series:
      - series: 'kv_alarms{job="kvstore",instance="n1",code="divergence"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvDivergence
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: n1
              job: kvstore
            exp_annotations:
              summary: 'n1 reports that two members hold different data at the same log index'
              description: >-
                The cause is a memory fault, a disk fault or a bug. GET /v1/cluster names the members. Reads at level
                all are refused for the keys that differ. Find the member that disagrees with the majority, and
                replace it with an empty directory under a new name. Keep the old directory.
              runbook: docs/runbooks/diverged-member.md
  - name: KvDivergence does not fire
    interval: 1m
    input_series:
      - series: 'kv_alarms{job="kvstore",instance="n1",code="divergence"}'
        values: '0x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvDivergence
        exp_alerts: []
  - name: KvRunsTwice fires
    interval: 1m
    input_series:
      - series: 'kv_alarms{job="kvstore",instance="n1",code="runs_twice"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvRunsTwice
        exp_alerts:
          - exp_labels:
              severity: critical
              job: kvstore
            exp_annotations:
              summary: 'The data directory of a member is in use by two processes'
              description: >-
                A copy of the directory was started, for example in a cloned virtual machine. GET /v1/cluster names
                the member and both addresses. The process that started later now acts as the member. Stop the earlier
                one, which serves no requests.
              runbook: docs/runbooks/diverged-member.md
  - name: KvRunsTwice does not fire
    interval: 1m
    input_series:
      - series: 'kv_alarms{job="kvstore",instance="n1",code="divergence"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvRunsTwice
        exp_alerts: []
  - name: KvFormerMember fires
    interval: 1m
    input_series:
      - series: 'kv_alarms{job="kvstore",instance="n1",code="former_member"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvFormerMember
        exp_alerts:
          - exp_labels:
              severity: critical
              job: kvstore
            exp_annotations:
              summary: 'A member from before a restore is still running'
              description: >-
                Unless it is fenced, it may accept writes that the restored cluster never sees. kv status names it.
                Stop it, and wipe its data directory.
              runbook: docs/runbooks/alerts.md#kvformermember
  - name: KvFormerMember does not fire
    interval: 1m
    input_series:
      - series: 'kv_alarms{job="kvstore",instance="n1",code="former_member"}'
        values: '0x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvFormerMember
        exp_alerts: []
  - name: KvClockDrift fires
    interval: 1m
    input_series:
      - series: 'kv_alarms{job="kvstore",instance="n1",code="clock_drift"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvClockDrift
        exp_alerts:
          - exp_labels:
              severity: warning
              job: kvstore
            exp_annotations:
              summary: 'The clock of a member is wrong'
              description: >-
                GET /v1/cluster names the member and its clock offset. Leases and writes at level one depend on
                clocks. Repair time synchronisation on its machine. A leader with a wrong clock transfers leadership
                by itself.
              runbook: docs/runbooks/alerts.md#kvclockdrift
  - name: KvClockDrift does not fire
    interval: 1m
    input_series:
      - series: 'kv_alarms{job="kvstore",instance="n1",code="divergence"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvClockDrift
        exp_alerts: []
  - name: KvCaExpires fires
    interval: 1m
    input_series:
      - series: 'kv_tls_ca_expires_seconds{job="kvstore",instance="n1"}'
        values: '2592000x40'
    alert_rule_test:
      - eval_time: 35m
        alertname: KvCaExpires
        exp_alerts:
          - exp_labels:
              severity: warning
              job: kvstore
            exp_annotations:
              summary: 'The CA expires on 1970-01-31 00:00:00 +0000 UTC'
              description: >-
                Every certificate of nodes and clients ends with it, so renewing them does not help. Replace the CA.
                All clients must trust the new one first, so begin now.
              runbook: docs/runbooks/alerts.md#kvcaexpires
  - name: KvCaExpires does not fire
    interval: 1m
    input_series:
      - series: 'kv_tls_ca_expires_seconds{job="kvstore",instance="n1"}'
        values: '99999999x40'
    alert_rule_test:
      - eval_time: 35m
        alertname: KvCaExpires
        exp_alerts: []
  - name: KvCertificateExpires fires
    interval: 1m
    input_series:
      - series: 'up{job="kvstore",instance="n1"}'
        values: '1x60'
      - series: 'kv_tls_certificate_expires_seconds{job="kvstore",instance="n1"}'
        values: '604800x60'
    alert_rule_test:
      - eval_time: 40m
        alertname: KvCertificateExpires
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: n1
              job: kvstore
            exp_annotations:
              summary: 'The certificate of n1 expires on 1970-01-08 00:00:00 +0000 UTC'
              description: >-
                Once it has expired, peers and clients refuse the node. Renew it (kv cert node NAME --host HOST
                --force) and replace the files; the node reloads them without a restart.
              runbook: docs/runbooks/expired-certificates.md
  - name: KvCertificateExpires does not fire
    interval: 1m
    input_series:
      - series: 'up{job="kvstore",instance="n1"}'
        values: '1x60'
      - series: 'kv_tls_certificate_expires_seconds{job="kvstore",instance="n1"}'
        values: '99999999x60'
    alert_rule_test:
      - eval_time: 40m
        alertname: KvCertificateExpires
        exp_alerts: []
  - name: KvCertificateExpired fires
    interval: 1m
    input_series:
      - series: 'up{job="kvstore",instance="n1"}'
        values: '1x10 0x30'
      - series: 'kv_tls_certificate_expires_seconds{job="kvstore",instance="n1"}'
        values: '600x10 stale'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvCertificateExpired
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: n1
              job: kvstore
            exp_annotations:
              summary: 'The certificate of n1 expired on 1970-01-01 00:10:00 +0000 UTC'
              description: >-
                Clients, peers and Prometheus refuse new connections to the node. Renew the certificate (kv cert
                node NAME --host HOST --force) and replace the files. Do not restart the node first: it would not
                start.
              runbook: docs/runbooks/expired-certificates.md
  - name: KvCertificateExpired does not fire
    interval: 1m
    input_series:
      - series: 'up{job="kvstore",instance="n1"}'
        values: '1x10 0x30'
      - series: 'kv_tls_certificate_expires_seconds{job="kvstore",instance="n1"}'
        values: '604800x10 stale'
    alert_rule_test:
      - eval_time: 30m
        alertname: KvCertificateExpired
        exp_alerts: []
  - name: KvWatchesLag fires
    interval: 1m
    input_series:
      - series: 'kv_watches_lagged_total{job="kvstore",instance="n1"}'
        values: '0x10 2x30'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvWatchesLag
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: n1
              job: kvstore
            exp_annotations:
              summary: 'Watches on n1 were closed because their readers are slow'
              description: >-
                A client stopped reading its watch, or fell behind the retained history and missed changes. Find the
                client: it or its network is overloaded. Narrower prefixes or a longer history help.
              runbook: docs/runbooks/alerts.md#kvwatcheslag
  - name: KvWatchesLag does not fire
    interval: 1m
    input_series:
      - series: 'kv_watches_lagged_total{job="kvstore",instance="n1"}'
        values: '7x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvWatchesLag
        exp_alerts: []
  - name: KvRequestsRefused fires
    interval: 1m
    input_series:
      - series: 'kv_requests_total{job="kvstore",instance="n1",protocol="etcd",kind="write",outcome="refused"}'
        values: '0+120x40'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvRequestsRefused
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: n1
              job: kvstore
            exp_annotations:
              summary: 'n1 refuses 2 requests a second because a limit is reached'
              description: >-
                Admission control is protecting the node. The error responses name the limit: pending writes
                (kv_writes_pending), leases, sessions, watches or connections. Slow down the clients, or raise the
                replicated setting for that limit.
              runbook: docs/runbooks/alerts.md#kvrequestsrefused
  - name: KvRequestsRefused does not fire
    interval: 1m
    input_series:
      - series: 'kv_requests_total{job="kvstore",instance="n1",protocol="etcd",kind="write",outcome="refused"}'
        values: '0+6x40'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvRequestsRefused
        exp_alerts: []
  - name: KvRequestsFail fires
    interval: 1m
    input_series:
      - series: 'kv_requests_total{job="kvstore",instance="n1",protocol="http",kind="write",outcome="ok"}'
        values: '0+60000x40'
      - series: 'kv_requests_total{job="kvstore",instance="n1",protocol="redis",kind="write",outcome="failed"}'
        values: '0+60x40'
      - series: 'kv_requests_total{job="kvstore",instance="n1",protocol="redis",kind="write",outcome="ok"}'
        values: '0+60x40'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvRequestsFail
        exp_alerts:
          - exp_labels:
              severity: critical
              job: kvstore
              protocol: redis
            exp_annotations:
              summary: '50% of the redis requests fail'
              description: >-
                The usual causes are a missing leader or quorum, timeouts, full storage and server errors. To find out
                which, see kv_http_requests_total by status, kv_redis_commands_total by outcome and
                kv_etcd_requests_total by code.
              runbook: docs/runbooks/alerts.md#kvrequestsfail
  - name: KvRequestsFail does not fire
    interval: 1m
    input_series:
      - series: 'kv_requests_total{job="kvstore",instance="n1",protocol="redis",kind="write",outcome="rejected"}'
        values: '0+60x40'
      - series: 'kv_requests_total{job="kvstore",instance="n1",protocol="redis",kind="write",outcome="ok"}'
        values: '0+60x40'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvRequestsFail
        exp_alerts: []
  - name: KvSnapshotsFail fires
    interval: 1m
    input_series:
      - series: 'kv_snapshot_failures_total{job="kvstore",instance="n1"}'
        values: '0x10 1x30'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvSnapshotsFail
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: n1
              job: kvstore
            exp_annotations:
              summary: 'n1 could not write a snapshot'
              description: >-
                The log keeps growing until a snapshot succeeds, and a restart takes longer. The log message
                snapshot_failed gives the cause, such as a full disk, no free file descriptors or a broken disk.
              runbook: docs/runbooks/alerts.md#kvsnapshotsfail
  - name: KvSnapshotsFail does not fire
    interval: 1m
    input_series:
      - series: 'kv_snapshot_failures_total{job="kvstore",instance="n1"}'
        values: '3x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvSnapshotsFail
        exp_alerts: []
  - name: KvJournalGrows fires
    interval: 1m
    input_series:
      - series: 'kv_journal_since_snapshot_bytes{job="kvstore",instance="n1"}'
        values: '4096x40'
      - series: 'kv_snapshot_log_limit_bytes{job="kvstore",instance="n1"}'
        values: '1024x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvJournalGrows
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: n1
              job: kvstore
            exp_annotations:
              summary: 'n1 has 4kiB of log that no snapshot covers'
              description: >-
                A snapshot is due at kv_snapshot_log_limit_bytes of log, but none has completed. Either snapshots fail
                (see KvSnapshotsFail), or the log grows faster than they are written. The disk fills up, and a restart
                takes longer.
              runbook: docs/runbooks/alerts.md#kvjournalgrows
  - name: KvJournalGrows does not fire
    interval: 1m
    input_series:
      - series: 'kv_journal_since_snapshot_bytes{job="kvstore",instance="n1"}'
        values: '2048x40'
      - series: 'kv_snapshot_log_limit_bytes{job="kvstore",instance="n1"}'
        values: '1024x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvJournalGrows
        exp_alerts: []
  - name: KvAuthRefused fires
    interval: 1m
    input_series:
      - series: 'kv_auth_refused_total{job="kvstore",instance="n1"}'
        values: '0+600x40'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvAuthRefused
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: n1
              job: kvstore
            exp_annotations:
              summary: 'n1 refuses 10 requests a second as unauthenticated or unauthorized'
              description: >-
                Either an attacker is guessing credentials, or a client's token, password or role is no longer valid.
                The audit log (kind refused) has addresses, users and reasons.
              runbook: docs/runbooks/alerts.md#kvauthrefused
  - name: KvAuthRefused does not fire
    interval: 1m
    input_series:
      - series: 'kv_auth_refused_total{job="kvstore",instance="n1"}'
        values: '0+30x40'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvAuthRefused
        exp_alerts: []
  - name: KvBackupFailed fires
    interval: 1m
    input_series:
      - series: 'kv_alarms{job="kvstore",instance="n1",code="backup_failed"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvBackupFailed
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: n1
              job: kvstore
            exp_annotations:
              summary: 'The last scheduled backup of n1 failed'
              description: >-
                The alarm in GET /v1/cluster gives the cause: usually backup_dir is full or missing. The node tries
                again by itself. kv_backup_last_seconds shows when the last backup was made.
              runbook: docs/runbooks/alerts.md#kvbackupfailed
  - name: KvBackupFailed does not fire
    interval: 1m
    input_series:
      - series: 'kv_alarms{job="kvstore",instance="n1",code="backup_failed"}'
        values: '0x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvBackupFailed
        exp_alerts: []
  - name: KvBackupOld fires
    interval: 1m
    input_series:
      - series: 'kv_backup_last_seconds{job="kvstore",instance="n1"}'
        values: '0x60'
      - series: 'kv_backup_interval_seconds{job="kvstore",instance="n1"}'
        values: '600x60'
    alert_rule_test:
      - eval_time: 50m
        alertname: KvBackupOld
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: n1
              job: kvstore
            exp_annotations:
              summary: 'n1 has made no backup for more than twice its interval'
              description: >-
                Scheduled backups fail, or backup_dir does not respond, as with a dead NFS server. The node keeps
                serving. The alarm in kv status has the reason.
              runbook: docs/runbooks/alerts.md#kvbackupold
  - name: KvBackupOld does not fire
    interval: 1m
    input_series:
      - series: 'kv_backup_last_seconds{job="kvstore",instance="n1"}'
        values: '0+60x60'
      - series: 'kv_backup_interval_seconds{job="kvstore",instance="n1"}'
        values: '600x60'
    alert_rule_test:
      - eval_time: 50m
        alertname: KvBackupOld
        exp_alerts: []
  - name: KvEncryptionKeys fires
    interval: 1m
    input_series:
      - series: 'kv_alarms{job="kvstore",instance="n1",code="encryption_keys"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvEncryptionKeys
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: n1
              job: kvstore
            exp_annotations:
              summary: 'n1 would fail to restart with the encryption keys now configured'
              description: >-
                The node keeps running with the keys that it has loaded, but a restart would fail. The alarm in GET
                /v1/cluster gives the cause. Repair the key file: it must contain every key number that
                kv_encryption_files still counts.
              runbook: docs/runbooks/alerts.md#kvencryptionkeys
  - name: KvEncryptionKeys does not fire
    interval: 1m
    input_series:
      - series: 'kv_alarms{job="kvstore",instance="n1",code="backup_failed"}'
        values: '0x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvEncryptionKeys
        exp_alerts: []
  - name: KvCertificates fires
    interval: 1m
    input_series:
      - series: 'kv_alarms{job="kvstore",instance="n1",code="certificates"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvCertificates
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: n1
              job: kvstore
            exp_annotations:
              summary: 'n1 would fail to restart with its current certificate files'
              description: >-
                The node keeps running with the certificate that it has loaded, but a restart would fail. The alarm in
                GET /v1/cluster gives the cause: usually the private key is missing, or belongs to another
                certificate.
              runbook: docs/runbooks/expired-certificates.md
  - name: KvCertificates does not fire
    interval: 1m
    input_series:
      - series: 'kv_alarms{job="kvstore",instance="n1",code="encryption_keys"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvCertificates
        exp_alerts: []
