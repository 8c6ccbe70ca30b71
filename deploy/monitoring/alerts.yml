# Prometheus alert rules for Walrus. Each `runbook` is a path in the Walrus repository. See docs/reference/metrics.md.
groups:
  - name: walrus-availability
    rules:
      - alert: WalrusNodeDown
        expr: up{job=~"walrus.*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          runbook: docs/runbooks.md#a-node-is-down

      - alert: WalrusNodeUnreachable
        expr: max by (job) (walrus_unreachable_nodes) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} node(s) do not respond to the other nodes."
          runbook: docs/runbooks.md#a-node-is-down

      - alert: WalrusVoterDown
        expr: max by (job) (walrus_raft_voters) - sum by (job) (walrus_raft_is_voter * walrus_ready) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} Raft voter(s) are down and have not been replaced."
          runbook: docs/runbooks.md#a-voter-is-down

      - alert: WalrusNodeNotReady
        expr: walrus_ready == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is running but rejects clients."
          runbook: docs/runbooks.md#writes-fail-with-notready

      - alert: WalrusLeaderlessPartitions
        expr: max by (job) (walrus_leaderless_partitions) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partition(s) have no leader or no in-sync replica."
          runbook: docs/runbooks.md#writes-fail-with-notready

      - alert: WalrusReadsFailing
        expr: walrus_problems{kind="reads_failing"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot read {{ $value }} partition(s); see `walrus-cli cluster status`."
          runbook: docs/runbooks.md#a-partition-cannot-be-read

      - alert: WalrusWritesFailing
        expr: walrus_problems{kind="writes_failing"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write to {{ $value }} partition(s); see `walrus-cli cluster status`."
          runbook: docs/runbooks.md#a-partition-cannot-be-written

      - alert: WalrusRequestsFailing
        expr: |
          sum by (job, instance) (rate(walrus_request_errors_total{
            code=~"NotReady|Timeout|DiskFull|Corrupt|Overloaded|Internal|.*TIMED_OUT|.*STORAGE_ERROR|NOT_ENOUGH.*"
          }[5m])) / sum by (job, instance) (rate(walrus_requests_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} fails {{ $value | humanizePercentage }} of its requests."
          runbook: docs/runbooks.md#requests-fail

      - alert: WalrusOverloaded
        expr: walrus_timeout_factor > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has extended its timeouts, so failover is slower."
          runbook: docs/runbooks.md#a-node-is-overloaded

      - alert: WalrusMetadataLagging
        expr: |
          max by (job) (walrus_raft_last_applied_index) - on (job) group_right walrus_raft_last_applied_index > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} entries behind the cluster's metadata."
          runbook: docs/runbooks.md#a-node-does-not-become-ready

  - name: walrus-durability
    rules:
      - alert: WalrusDataLoss
        expr: max by (job) (walrus_data_loss_events) > min_over_time(max by (job) (walrus_data_loss_events)[1h:])
        labels: {severity: critical}
        annotations:
          summary: "Acknowledged records were or may have been lost in the last hour."
          runbook: docs/runbooks.md#records-are-reported-lost

      - alert: WalrusUnderReplicatedPartitions
        expr: max by (job) (walrus_under_replicated_partitions) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} partition(s) have too few in-sync replicas."
          runbook: docs/runbooks.md#a-node-does-not-become-ready

      - alert: WalrusRepairStuck
        expr: |
          max by (job) (walrus_under_replicated_segments > 0 and delta(walrus_under_replicated_segments[30m]) >= 0)
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} segment(s) have too few replicas, and the number does not fall."
          runbook: docs/runbooks.md#a-node-does-not-become-ready

      - alert: WalrusRackExposed
        expr: max by (job) (walrus_rack_exposed_segments) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Losing one rack could lose records of {{ $value }} segment(s)."
          runbook: docs/runbooks.md#segments-depend-on-one-rack

  - name: walrus-disks
    rules:
      - alert: WalrusDiskFilling
        expr: |
          walrus_disk_free_bytes / walrus_disk_size_bytes < 0.25
          and predict_linear(walrus_disk_free_bytes[1h], 4 * 3600) < 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "At the current rate, the disk of {{ $labels.instance }} is full within four hours."
          runbook: docs/runbooks.md#a-disk-is-full

      - alert: WalrusDiskAlmostFull
        expr: walrus_disk_free_bytes / walrus_disk_size_bytes < 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} left."
          runbook: docs/runbooks.md#a-disk-is-full

      - alert: WalrusDiskWriteBlocked
        expr: walrus_disk_write_blocked == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} rejects writes."
          runbook: docs/runbooks.md#a-disk-rejects-writes

      - alert: WalrusUnreadableReplicas
        expr: walrus_unreadable_replicas > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot read {{ $value }} replica(s)."
          runbook: docs/runbooks.md#a-disk-stalls-or-returns-errors

      - alert: WalrusSlowFsync
        expr: |
          rate(walrus_fsync_duration_seconds_sum{kind="write"}[5m])
            / rate(walrus_fsync_duration_seconds_count[5m]) > 0.1
          or rate(walrus_fsync_duration_seconds_sum[5m]) / rate(walrus_fsync_duration_seconds_count[5m]) > 2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "An fsync on {{ $labels.instance }} takes {{ $value | humanizeDuration }} on average."
          runbook: docs/runbooks.md#a-node-is-overloaded

  - name: walrus-tiered-storage
    rules:
      - alert: WalrusOffloadBehind
        expr: walrus_offload_pending_age_seconds > 1800
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A sealed segment on {{ $labels.instance }} is not offloaded after {{ $value | humanizeDuration }}."
          runbook: docs/runbooks.md#data-is-not-offloaded

      - alert: WalrusQueueRecordsFailing
        expr: walrus_problems{kind="records_failing"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Records of a share group keep failing on {{ $labels.instance }}; see `walrus-cli cluster status`."
          runbook: docs/runbooks.md#records-of-a-queue-keep-failing

      - alert: WalrusJobFailing
        expr: walrus_problems{kind="job_failing"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A background job on {{ $labels.instance }} keeps failing; see `walrus-cli cluster status`."
          runbook: docs/runbooks.md#a-background-job-keeps-failing

      - alert: WalrusOffloadFailing
        expr: walrus_problems{kind="offload_failing"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot offload {{ $value }} partition(s); see `walrus-cli cluster status`."
          runbook: docs/runbooks.md#data-is-not-offloaded

      - alert: WalrusRemoteStorageUnusable
        expr: walrus_remote_storage_unusable == 1 unless walrus_remote_storage_conflict == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use the bucket; `walrus-cli cluster status` gives the reason."
          runbook: docs/runbooks.md#the-bucket-is-unusable

      - alert: WalrusRemoteStorageConflict
        expr: max by (job) (walrus_remote_storage_conflict) > 0
        labels: {severity: critical}
        annotations:
          summary: "A copy of this cluster uses its bucket, so neither offloads or evicts."
          runbook: docs/runbooks.md#two-clusters-use-one-folder

      - alert: WalrusRemoteReadsFailing
        expr: increase(walrus_remote_read_failures_total[5m]) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} fails to read evicted records, so their consumers are stuck."
          runbook: docs/runbooks.md#an-object-is-missing-or-corrupt

  - name: walrus-clients
    rules:
      - alert: WalrusGroupLagGrowing
        expr: walrus_group_lag > 1000 and deriv(walrus_group_lag[15m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} is {{ $value }} records behind in {{ $labels.topic }}, and rising."
          runbook: docs/runbooks.md#a-group-falls-behind

      - alert: WalrusDeadLettersFailing
        expr: increase(walrus_share_dead_letter_failures_total[2m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Share group {{ $labels.group }} fails to write the dead letters of {{ $labels.topic }}."
          runbook: docs/runbooks.md#dead-letters-are-not-written

      - alert: WalrusTransactionStuck
        expr: walrus_last_stable_offset_stalled_seconds > 1200
        labels: {severity: warning}
        annotations:
          summary: "A transaction has held up consumers on {{ $labels.instance }} for {{ $value | humanizeDuration }}."
          runbook: docs/runbooks.md#a-consumer-gets-no-records-although-its-lag-grows

      - alert: WalrusTransactionStateLost
        expr: walrus_transaction_logs_damaged > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} transaction coordinator(s) on {{ $labels.instance }} have lost records and stopped."
          runbook: docs/transactions.md#lost-coordinator-state

      - alert: WalrusProducersEvicted
        expr: increase(walrus_producers_evicted_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} forgets active producers; give it more memory."
          runbook: docs/operating.md#resource-limits

  - name: walrus-security
    rules:
      - alert: WalrusSecurityHalfOpen
        expr: max by (job) (walrus_security_half_open) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "A node still runs with --migrate-security, so anyone who can connect controls the cluster."
          runbook: docs/security.md#switch-an-existing-cluster

      - alert: WalrusCertificateExpiring
        expr: walrus_certificate_expiry_seconds < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires within 14 days."
          runbook: docs/runbooks.md#a-certificate-expires

      - alert: WalrusCertificateAlmostExpired
        expr: walrus_certificate_expiry_seconds < 2 * 86400
        labels: {severity: critical}
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires within 2 days."
          runbook: docs/runbooks.md#a-certificate-expires

      - alert: WalrusIssuerKeysStale
        expr: walrus_oauth_keys_age_seconds > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} fails to fetch the keys of the issuer {{ $labels.issuer }}."
          runbook: docs/runbooks.md#signing-keys-are-stale

      - alert: WalrusLoginsFailing
        expr: sum by (job) (rate(walrus_login_failures_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} logins or TLS handshakes fail per second."
          runbook: docs/runbooks.md#logins-fail
