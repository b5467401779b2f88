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
          summary: '{{ $labels.instance }} does not answer'
          description: >-
            The node's process has ended, hangs, or cannot be reached. Check its log and its machine, and start it
            again with the same settings. If its disk is lost, replace the member instead.
          runbook: docs/runbooks/node-down.md
      - alert: KvNoLeader
        expr: >-
          max by (job) (kv_raft_has_leader{job="kvstore"}) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: 'No node knows of a leader: writes and quorum reads are refused'
          description: >-
            A majority of the voters is down or cannot reach each other. Bring members back until a majority runs;
            what was acknowledged at quorum is there then.
          runbook: docs/runbooks/majority-lost.md
      - alert: KvMemberUnreachable
        expr: >-
          (kv_raft_member_reachable{job="kvstore"} == 0) and on (job, instance)
          (kv_raft_is_leader{job="kvstore"} == 1)
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'The leader does not reach {{ $labels.member }}'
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
            So many voters are away that a majority remains with none to spare. Bring one back, or replace one that
            is dead for good, before anything else.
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
            Each change costs about an election timeout. kv_raft_step_downs_total says why leaderships end, GET
            /debug/trace in which order: slow disks, overloaded machines and a lossy network are the usual reasons;
            election_ms_min can be raised.
          runbook: docs/runbooks/alerts.md#kvleaderchangesoften
      - alert: KvCommitStalled
        expr: >-
          kv_raft_commit_stalled_seconds{job="kvstore"} > 10
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: 'The leader {{ $labels.instance }} commits nothing'
          description: >-
            Entries have been waiting for more than ten seconds although the leader hears from its followers.
            Followers without room on disk, with a disk that stands still, or to which entries do not get through;
            kv_raft_member_lag_entries says which.
          runbook: docs/runbooks/alerts.md#kvcommitstalled
      - alert: KvFsyncSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le)
          (rate(kv_journal_sync_seconds_bucket{job="kvstore"}[5m]))) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'One in a hundred syncs of {{ $labels.instance }} takes longer than 100 ms'
          description: >-
            Quorum writes wait for the fastest majority, so one slow disk delays only the levels all and one; do not
            transfer leadership. Check for other users of the disk, a throttled volume, or a failing disk.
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
            Heartbeats and requests wait as long, so elections may follow. Look for CPU throttling, other busy
            processes, swap and pauses of the virtual machine.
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
            Make room before the node refuses entries: remove old backups and foreign files, delete keys, enlarge
            the volume. Two snapshots need room while one is written.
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
            The node takes no entries but deletes. Once a majority is in this state writes are refused with 507;
            reads go on. Make room, on the disk or by deleting keys; it goes on by itself.
          runbook: docs/runbooks/disk-full.md
      - alert: KvDataNearlyFull
        expr: >-
          kv_data_bytes{job="kvstore"} / kv_data_limit_bytes{job="kvstore"} > 0.8
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'Stored data on {{ $labels.instance }} is at {{ $value | humanizePercentage }} of its bound'
          description: >-
            At data_bytes_max puts are refused. Find the client that writes so much and delete keys, or add memory
            and raise the setting on every node.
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
            Puts are refused with 507; reads and deletes go on. Stop the client that writes too much and delete its
            keys. Writes resume as soon as the data is below the bound.
          runbook: docs/runbooks/store-full.md
      - alert: KvIntentsStuck
        expr: >-
          kv_intents_oldest_seconds{job="kvstore"} > 10
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'Writes at level one wait on {{ $labels.instance }} for {{ $value | humanizeDuration }}'
          description: >-
            They are on one disk only until a leader has taken them. The node has no leader, or is cut off from it.
            Do not remove the member or its disk: they would be lost.
          runbook: docs/runbooks/alerts.md#kvintentsstuck
      - alert: KvMemberStale
        expr: >-
          (kv_staleness_seconds{job="kvstore"} > 10) and on (job) (max by (job)
          (kv_raft_has_leader{job="kvstore"}) == 1)
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'What {{ $labels.instance }} has applied is {{ $value | humanizeDuration }} old'
          description: >-
            There is a leader, but this node does not keep up with it, or does not reach it. Reads at level one from
            it are as old. Look at its CPU, its disk, and the network to the leader.
          runbook: docs/runbooks/alerts.md#kvmemberstale
      - alert: KvDivergence
        expr: >-
          max by (job, instance) (kv_alarms{job="kvstore", code="divergence"}) > 0
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: 'Two members hold different content at one log index, says {{ $labels.instance }}'
          description: >-
            A fault of memory or disk, or a bug. GET /v1/cluster names the members. Reads at level all of what
            differs are refused. Find out which member is wrong, by majority, and replace it with an empty directory
            under a new name; keep the old directory.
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
            A copy of it was started, for example a clone of a virtual machine. GET /v1/cluster names the member and both
            addresses. The one that was started later has its place; stop the other one, which answers nothing.
          runbook: docs/runbooks/diverged-member.md
      - alert: KvClockDrift
        expr: >-
          max by (job) (kv_alarms{job="kvstore", code="clock_drift"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'The clock of a member is wrong'
          description: >-
            GET /v1/cluster names it and says by how much. Leases and level ONE writes go by clocks. Repair time
            synchronisation on its machine; a leader with a wrong clock hands over by itself.
          runbook: docs/runbooks/alerts.md#kvclockdrift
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
            A reader stopped reading, or fell behind the history and has missed changes. Find the reader: it is
            overloaded, or its network is. Narrower prefixes or a longer history help.
          runbook: docs/runbooks/alerts.md#kvwatcheslag
      - alert: KvRequestsRefused
        expr: >-
          sum by (job, instance) (rate(kv_requests_total{job="kvstore", outcome="refused"}[5m])) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} refuses {{ $value | humanize }} requests a second: too much waits, or is remembered'
          description: >-
            Admission control protects the node. The problem in the answers says which bound it is: writes that wait
            (kv_writes_pending), leases, sessions, watches, connections. Slow down the clients, or raise the
            replicated bound.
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
            There is no leader or quorum, no time, no room, or a fault of the server. kv_http_requests_total by status,
            kv_redis_commands_total by outcome and kv_etcd_requests_total by code say which.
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
            The log goes on growing until one succeeds, and a restart takes longer. snapshot_failed in the log says
            why: no room, no file descriptors, a broken disk.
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
            Snapshots are due every snapshot_log_bytes and do not come: they fail (see KvSnapshotsFail), or writes
            come faster than one can be written. The disk fills up, and a restart takes longer.
          runbook: docs/runbooks/alerts.md#kvjournalgrows
      - alert: KvAuthRefused
        expr: >-
          sum by (job, instance) (rate(kv_auth_refused_total{job="kvstore"}[5m])) > 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} refuses {{ $value | humanize }} requests a second for want of a right'
          description: >-
            Somebody guesses, or a client has a token, password or role that is not good any more. The audit log
            (kind refused) has addresses, users and reasons.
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
            The alarm in GET /v1/cluster says why: usually no room in backup_dir, or it is not there. The next
            attempt comes by itself; kv_backup_last_seconds says when the last one was made.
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
          summary: '{{ $labels.instance }} would not start with the encryption keys that it is given now'
          description: >-
            The node goes on with the keys that it has, but a restart would fail. The alarm in GET /v1/cluster says
            what is wrong; put the file of keys right, with every number that kv_encryption_files still counts.
          runbook: docs/runbooks/alerts.md#kvencryptionkeys
      - alert: KvCertificates
        expr: >-
          max by (job, instance) (kv_alarms{job="kvstore", code="certificates"}) > 0
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} would not start with the certificate files that it is given now'
          description: >-
            The node goes on with the certificate that it has, but a restart would fail. The alarm in GET /v1/cluster
            says what is wrong: usually a key that is missing, or that of another certificate.
          runbook: docs/runbooks/expired-certificates.md
