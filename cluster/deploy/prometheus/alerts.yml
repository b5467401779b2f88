# Alert rules for Prometheus. Checked here: `promtool check rules` and `promtool test rules alerts_test.yml` accept
# them, and each was made to fire, and to resolve, on a real cluster (`python -m tests.alerts`). Not run here: an
# Alertmanager.
#
# The scrape job is called "kvstore"; several clusters are several jobs, whose names then stand here. `runbook` is a
# page of the manual.
groups:
  - name: kvstore
    rules:
      - alert: KvNodeDown
        expr: >-
          (up{job="kvstore"} == 0) unless on (job, instance)
          (last_over_time(kv_tls_certificate_expires_seconds{job="kvstore"}[7d]) < time())
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} does not respond'
          description: >-
            The node's process has ended, hangs, or cannot be reached. Check its log and its machine, and start it
            again with the same settings. If its disk is lost, replace the member instead.
          runbook: docs/runbooks/node-down.md
      - alert: KvMajorityDown
        expr: >-
          (avg by (job) (up{job="kvstore"}) <= 0.5) unless on (job) (kv_raft_has_leader{job="kvstore"} == 1)
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: 'No majority of the nodes responds'
          description: >-
            The cluster is down, or Prometheus cannot reach it. Start the nodes again with their disks. Once a
            majority runs, every write that was acknowledged at level quorum is available again.
          runbook: docs/runbooks/alerts.md#kvmajoritydown
      - alert: KvNoLeader
        expr: >-
          max by (job) (kv_raft_has_leader{job="kvstore"}) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: 'No node has a leader: writes and quorum reads are refused'
          description: >-
            A majority of the voters is down, or the voters cannot reach each other. Bring members back until a
            majority runs. Writes that were acknowledged at level quorum are then available again.
          runbook: docs/runbooks/majority-lost.md
      - alert: KvMemberUnreachable
        expr: >-
          (kv_raft_member_reachable{job="kvstore"} == 0) and on (job, instance)
          (kv_raft_is_leader{job="kvstore"} == 1)
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'The leader cannot reach {{ $labels.member }}'
          description: >-
            The member is down, hangs, or is cut off from the leader, though Prometheus may still reach it. Writes
            at level all are refused meanwhile. Look at the member, then at the network between the peer ports.
          runbook: docs/runbooks/node-down.md
      - alert: KvQuorumMarginZero
        expr: >-
          (max by (job) (kv_raft_quorum_margin{job="kvstore"}) == 0) and on (job) (max by (job)
          (kv_raft_voters{job="kvstore"}) > 2)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: 'One more failure stops the cluster'
          description: >-
            The voters that remain are exactly a majority. Before anything else, bring a voter back, or replace one
            that is permanently lost.
          runbook: docs/runbooks/node-down.md
      - alert: KvLeaderChangesOften
        expr: >-
          max by (job) (increase(kv_raft_leader_changes_total{job="kvstore"}[10m])) > 4
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'The leader has changed {{ $value | humanize }} times in ten minutes'
          description: >-
            Each change costs about an election timeout. kv_raft_step_downs_total shows why leaders step down, and GET
            /debug/trace shows the order of events. The usual causes are slow disks, overloaded machines and a lossy
            network. Consider raising election_ms_min.
          runbook: docs/runbooks/alerts.md#kvleaderchangesoften
      - alert: KvCommitStalled
        expr: >-
          kv_raft_commit_stalled_seconds{job="kvstore"} > 10
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: 'The leader {{ $labels.instance }} has stopped committing entries'
          description: >-
            Entries have been uncommitted for more than ten seconds although the followers respond to the leader.
            Their disks are full or stalled, or the entries do not reach them. kv_raft_member_lag_entries shows which
            followers lag.
          runbook: docs/runbooks/alerts.md#kvcommitstalled
      - alert: KvPacketLoss
        expr: >-
          avg_over_time(kv_peer_packet_loss_ratio{job="kvstore"}[2m]) > 0.03
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} loses {{ $value | humanizePercentage }} of its packets to {{ $labels.member }}'
          description: >-
            Each lost packet can delay requests by 200 ms or more. Check the network of the host that the lossy links
            have in common. If that host leads, kv doctor names a better leader for kv member transfer.
          runbook: docs/runbooks/alerts.md#kvpacketloss
      - alert: KvFsyncSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le)
          (rate(kv_journal_sync_seconds_bucket{job="kvstore"}[5m]))) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'The 99th percentile of fsync time on {{ $labels.instance }} is above 100 ms'
          description: >-
            Quorum writes wait for the fastest majority, so one slow disk delays only writes at the levels all and
            one. Do not transfer leadership. Check for other users of the disk, a throttled volume, or a failing disk.
          runbook: docs/runbooks/alerts.md#kvfsyncslow
      - alert: KvEventLoopLags
        expr: >-
          increase(kv_event_loop_lag_seconds_count{job="kvstore"}[10m])
          - ignoring (le) increase(kv_event_loop_lag_seconds_bucket{job="kvstore",le="0.25"}[10m]) > 2.5
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} stalls repeatedly for more than 250 ms'
          description: >-
            Heartbeats and requests are delayed by each stall, so elections may follow. Look for CPU throttling, other
            busy processes, swap and pauses of the virtual machine.
          runbook: docs/runbooks/alerts.md#kveventlooplags
      - alert: KvDiskNearlyFull
        expr: >-
          kv_disk_free_bytes{job="kvstore"} / kv_disk_size_bytes{job="kvstore"} < 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has {{ $value | humanizePercentage }} of its disk left'
          description: >-
            Free space before the node refuses entries: remove old backups and unrelated files, delete keys, or
            enlarge the volume. While a snapshot is written, the disk must hold both it and the previous one.
          runbook: docs/runbooks/disk-full.md
      - alert: KvStorageFull
        expr: >-
          kv_storage_full{job="kvstore"} == 1
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} has no room for new entries'
          description: >-
            The node accepts only deletes, while its reserve lasts. Once a majority is in this state, writes are refused
            with 507; reads still work. Free disk space, and the node recovers by itself. Deleting keys may not suffice.
          runbook: docs/runbooks/disk-full.md
      - alert: KvDataNearlyFull
        expr: >-
          kv_data_bytes{job="kvstore"} / kv_data_limit_bytes{job="kvstore"} > 0.8
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'Stored data on {{ $labels.instance }} is at {{ $value | humanizePercentage }} of its limit'
          description: >-
            Puts are refused once data_bytes_max is reached. Find the client that writes the most and delete keys, or
            add memory and raise the setting on every node.
          runbook: docs/runbooks/store-full.md
      - alert: KvDataFull
        expr: >-
          kv_data_bytes{job="kvstore"} / kv_data_limit_bytes{job="kvstore"} >= 1
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: 'Stored data on {{ $labels.instance }} has reached data_bytes_max'
          description: >-
            Puts are refused with 507; reads and deletes still work. Stop the client that writes too much and delete
            its keys. Writes resume as soon as the data is below the limit.
          runbook: docs/runbooks/store-full.md
      - alert: KvDatabaseNearlyFull
        expr: >-
          max by (job, database) (kv_database_unevictable_bytes{job="kvstore"} / kv_database_limit_bytes{job="kvstore"})
          > 0.8
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'Keys that Redis database {{ $labels.database }} cannot evict take {{ $value | humanizePercentage }} of its bound'
          description: >-
            At 100% the database refuses writes. Find the keys with kv du --database, and delete them or give them
            a time to live. Or raise the bound, or change the eviction policy.
          runbook: docs/runbooks/store-full.md
      - alert: KvDatabaseFull
        expr: >-
          max by (job, database) (kv_database_unevictable_bytes{job="kvstore"} / kv_database_limit_bytes{job="kvstore"})
          >= 1
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: 'Redis database {{ $labels.database }} has reached its bound, and can evict no key'
          description: >-
            Its writes are refused with STORAGEFULL; other databases still work. Delete keys, raise the bound, or
            change the eviction policy.
          runbook: docs/runbooks/store-full.md
      - alert: KvMemoryLow
        expr: >-
          max by (job, instance) (kv_alarms{job="kvstore", code="memory_low"}) > 0
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} is close to its memory limit'
          description: >-
            All members refuse writes that add data; reads, deletes and locks still work. Delete keys, or give the
            node more memory.
          runbook: docs/runbooks/store-full.md
      - alert: KvIntentsStuck
        expr: >-
          kv_intents_oldest_seconds{job="kvstore"} > 10
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'Writes at level one on {{ $labels.instance }} have been unreplicated for {{ $value | humanizeDuration }}'
          description: >-
            These writes exist only on this node's disk until a leader replicates them. The node has no leader, or is
            cut off from it. Do not remove the member or its disk, or the writes will be lost.
          runbook: docs/runbooks/alerts.md#kvintentsstuck
      - alert: KvMemberStale
        expr: >-
          ((kv_staleness_seconds{job="kvstore"} > 10) or (kv_staleness_seconds{job="kvstore"} and on (job, instance)
          (kv_ready{job="kvstore"} == 0))) and on (job) (max by (job) (kv_raft_has_leader{job="kvstore"}) == 1)
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'The applied state of {{ $labels.instance }} is {{ $value | humanizeDuration }} old'
          description: >-
            There is a leader, but this node cannot keep up with it or cannot reach it. Reads at level one from this
            node return data that old. Check its CPU, its disk, and the network to the leader.
          runbook: docs/runbooks/alerts.md#kvmemberstale
      - alert: KvDivergence
        expr: >-
          max by (job, instance) (kv_alarms{job="kvstore", code="divergence"}) > 0
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} reports that two members hold different data at the same log index'
          description: >-
            The cause is a memory fault, a disk fault or a bug. GET /v1/cluster names the members. Reads at level all
            are refused for the keys that differ. Find the member that disagrees with the majority, and replace it
            with an empty directory under a new name. Keep the old directory.
          runbook: docs/runbooks/diverged-member.md
      - alert: KvRunsTwice
        expr: >-
          max by (job) (kv_alarms{job="kvstore", code="runs_twice"}) > 0
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: 'The data directory of a member is in use by two processes'
          description: >-
            A copy of the directory was started, for example in a cloned virtual machine. GET /v1/cluster names the
            member and both addresses. The process that started later now acts as the member. Stop the earlier one,
            which serves no requests.
          runbook: docs/runbooks/diverged-member.md
      - alert: KvFormerMember
        expr: >-
          max by (job) (kv_alarms{job="kvstore", code=~"former_member|fenced"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: 'A member from before a restore is still running'
          description: >-
            Unless it is fenced, it may accept writes that the restored cluster never sees. kv status names it. Stop
            it, and wipe its data directory.
          runbook: docs/runbooks/alerts.md#kvformermember
      - alert: KvClockDrift
        expr: >-
          max by (job) (kv_alarms{job="kvstore", code="clock_drift"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'The clock of a member is wrong'
          description: >-
            GET /v1/cluster names the member and its clock offset. Leases and writes at level one depend on clocks.
            Repair time synchronisation on its machine. A leader with a wrong clock transfers leadership by itself.
          runbook: docs/runbooks/alerts.md#kvclockdrift
      - alert: KvCaExpires
        expr: >-
          min by (job) (kv_tls_ca_expires_seconds{job="kvstore"}) < time() + 90 * 86400
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: 'The CA expires on {{ $value | humanizeTimestamp }}'
          description: >-
            Every certificate of nodes and clients ends with it, so renewing them does not help. Replace the CA. All
            clients must trust the new one first, so begin now.
          runbook: docs/runbooks/alerts.md#kvcaexpires
      - alert: KvCertificateExpires
        expr: >-
          (last_over_time(kv_tls_certificate_expires_seconds{job="kvstore"}[7d]) < time() + 14 * 86400 >= time())
          and on (job, instance) up{job="kvstore"}
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: 'The certificate of {{ $labels.instance }} expires on {{ $value | humanizeTimestamp }}'
          description: >-
            Once it has expired, peers and clients refuse the node. Renew it (kv cert node NAME --host HOST --force)
            and replace the files; the node reloads them without a restart.
          runbook: docs/runbooks/expired-certificates.md
      - alert: KvCertificateExpired
        expr: >-
          (last_over_time(kv_tls_certificate_expires_seconds{job="kvstore"}[7d]) < time()) and on (job, instance)
          up{job="kvstore"}
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: 'The certificate of {{ $labels.instance }} expired on {{ $value | humanizeTimestamp }}'
          description: >-
            Clients, peers and Prometheus refuse new connections to the node. Renew the certificate (kv cert node
            NAME --host HOST --force) and replace the files. Do not restart the node first: it would not start.
          runbook: docs/runbooks/expired-certificates.md
      - alert: KvWatchesLag
        expr: >-
          increase(kv_watches_lagged_total{job="kvstore"}[10m]) > 0
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: 'Watches on {{ $labels.instance }} were closed because their readers are slow'
          description: >-
            A client stopped reading its watch, or fell behind the retained history and missed changes. Find the
            client: it or its network is overloaded. Narrower prefixes or a longer history help.
          runbook: docs/runbooks/alerts.md#kvwatcheslag
      - alert: KvRequestsRefused
        expr: >-
          sum by (job, instance) (rate(kv_requests_total{job="kvstore", outcome="refused"}[5m])) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} refuses {{ $value | humanize }} requests a second because a limit is reached'
          description: >-
            Admission control is protecting the node. The error responses name the limit: pending writes
            (kv_writes_pending), leases, sessions, watches or connections. Slow down the clients, or raise the
            replicated setting for that limit.
          runbook: docs/runbooks/alerts.md#kvrequestsrefused
      - alert: KvRequestsFail
        expr: >-
          sum by (job, protocol) (rate(kv_requests_total{job="kvstore", outcome="failed"}[5m])) /
          sum by (job, protocol) (rate(kv_requests_total{job="kvstore"}[5m])) > 0.05
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value | humanizePercentage }} of the {{ $labels.protocol }} requests fail'
          description: >-
            The usual causes are a missing leader or quorum, timeouts, full storage and server errors. To find out
            which, see kv_http_requests_total by status, kv_redis_commands_total by outcome and kv_etcd_requests_total
            by code.
          runbook: docs/runbooks/alerts.md#kvrequestsfail
      - alert: KvSnapshotsFail
        expr: >-
          increase(kv_snapshot_failures_total{job="kvstore"}[15m]) > 0
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} could not write a snapshot'
          description: >-
            The log keeps growing until a snapshot succeeds, and a restart takes longer. The log message
            snapshot_failed gives the cause, such as a full disk, no free file descriptors or a broken disk.
          runbook: docs/runbooks/alerts.md#kvsnapshotsfail
      - alert: KvJournalGrows
        expr: >-
          kv_journal_since_snapshot_bytes{job="kvstore"} > 3 * kv_snapshot_log_limit_bytes{job="kvstore"}
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has {{ $value | humanize1024 }}B of log that no snapshot covers'
          description: >-
            A snapshot is due at kv_snapshot_log_limit_bytes of log, but none has completed. Either snapshots fail
            (see KvSnapshotsFail), or the log grows faster than they are written. The disk fills up, and a restart
            takes longer.
          runbook: docs/runbooks/alerts.md#kvjournalgrows
      - alert: KvAuthRefused
        expr: >-
          sum by (job, instance) (rate(kv_auth_refused_total{job="kvstore"}[5m])) > 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} refuses {{ $value | humanize }} requests a second as unauthenticated or unauthorized'
          description: >-
            Either an attacker is guessing credentials, or a client's token, password or role is no longer valid. The
            audit log (kind refused) has addresses, users and reasons.
          runbook: docs/runbooks/alerts.md#kvauthrefused
      - alert: KvBackupFailed
        expr: >-
          max by (job, instance) (kv_alarms{job="kvstore", code="backup_failed"}) > 0
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: 'The last scheduled backup of {{ $labels.instance }} failed'
          description: >-
            The alarm in GET /v1/cluster gives the cause: usually backup_dir is full or missing. The node tries again
            by itself. kv_backup_last_seconds shows when the last backup was made.
          runbook: docs/runbooks/alerts.md#kvbackupfailed
      - alert: KvBackupOld
        expr: >-
          time() - kv_backup_last_seconds{job="kvstore"} > 2 * kv_backup_interval_seconds{job="kvstore"}
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has made no backup for more than twice its interval'
          description: >-
            Scheduled backups fail, or backup_dir does not respond, as with a dead NFS server. The node keeps
            serving. The alarm in kv status has the reason.
          runbook: docs/runbooks/alerts.md#kvbackupold
      - alert: KvEncryptionKeys
        expr: >-
          max by (job, instance) (kv_alarms{job="kvstore", code="encryption_keys"}) > 0
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} would fail to restart with the encryption keys now configured'
          description: >-
            The node keeps running with the keys that it has loaded, but a restart would fail. The alarm in GET
            /v1/cluster gives the cause. Repair the key file: it must contain every key number that
            kv_encryption_files still counts.
          runbook: docs/runbooks/alerts.md#kvencryptionkeys
      - alert: KvCertificates
        expr: >-
          max by (job, instance) (kv_alarms{job="kvstore", code="certificates"}) > 0
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} would fail to restart with its current certificate files'
          description: >-
            The node keeps running with the certificate that it has loaded, but a restart would fail. The alarm in GET
            /v1/cluster gives the cause: usually the private key is missing, or belongs to another certificate.
          runbook: docs/runbooks/expired-certificates.md
