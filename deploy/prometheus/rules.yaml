# Alerts for nodes scraped as job `kv`. docs/monitoring.md has a runbook for each.
groups:
  - name: kv
    rules:
      - alert: KvNodeDown
        expr: up{job="kv"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is unreachable"
          runbook: docs/monitoring.md#kvnodedown
      - alert: KvNodeNotReady
        expr: up{job="kv"} == 1 unless on (cluster, instance) kv_ready == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is running but not ready"
          runbook: docs/monitoring.md#kvnodenotready
      - alert: KvDiskHung
        expr: kv_unfit{cause="hung_disk"} == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is sick: its disk hangs"
          runbook: docs/monitoring.md#kvdiskhung
      - alert: KvNodeCutOff
        expr: kv_unfit{cause=~"no_inbound_links|no_outbound_links"} == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is sick: its connections work in one direction only ({{ $labels.cause }})"
          runbook: docs/monitoring.md#kvnodecutoff
      - alert: KvShardUnavailable
        expr: count by (cluster) (max by (cluster, shard) (kv_shard_leader - kv_shard_no_quorum) < 1)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} shards have no leader with a quorum"
          runbook: docs/monitoring.md#kvshardunavailable
      - alert: KvReplicaLagging
        expr: max by (cluster, node) (kv_shard_lag_entries) > 10000
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "replicas on node {{ $labels.node }} are lagging behind their leaders"
          runbook: docs/monitoring.md#kvreplicalagging
      - alert: KvReplicaDiffers
        expr: increase(kv_replica_checks_differing_total[1h]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} found inconsistent replicas of a shard"
          runbook: docs/monitoring.md#kvreplicadiffers
      - alert: KvDiskFilling
        expr: kv_disk_full_in_seconds <= 14 * 24 * 3600
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "the disk of {{ $labels.instance }} may be full within two weeks"
          runbook: docs/monitoring.md#kvdiskfilling
      - alert: KvDiskLow
        expr: kv_disk_free_bytes < kv_disk_total_bytes / 10 or kv_disk_free_bytes < 2 * kv_disk_free_min_bytes
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "the disk of {{ $labels.instance }} is nearly full"
          runbook: docs/monitoring.md#kvdisklow
      - alert: KvDiskFull
        expr: kv_read_only == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is read-only and rejects writes"
          runbook: docs/monitoring.md#kvdiskfull
      - alert: KvClockOff
        # A node that was sick declines leadership for up to 16 minutes more.
        expr: kv_may_lead == 0 unless kv_read_only == 1 unless ignoring (cause) max_over_time(kv_unfit[17m]) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses leadership: check its clock and its address"
          runbook: docs/monitoring.md#kvclockoff
      - alert: KvDiskSlow
        expr: histogram_quantile(0.99, rate(kv_stage_seconds_bucket{stage="fsync"}[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "p99 fsync latency exceeds 100 ms on {{ $labels.instance }}"
          runbook: docs/monitoring.md#kvdiskslow
      - alert: KvWritesPaced
        expr: avg_over_time((kv_flow_write_rate_bytes{class="regular"} > bool 0)[10m:15s]) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "compactions are behind on {{ $labels.instance }}, so its writes are paced most of the time"
          runbook: docs/monitoring.md#kvwritespaced
      - alert: KvWritesStalled
        expr: kv_data_write_stalled == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "RocksDB delays or stops all writes on {{ $labels.instance }}"
          runbook: docs/monitoring.md#kvwritesstalled
      - alert: KvJobStalled
        expr: kv_stalled_jobs > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "a background job makes no progress on {{ $labels.instance }}"
          runbook: docs/monitoring.md#kvjobstalled
      - alert: KvElectionsFrequent
        expr: max by (cluster) (changes(kv_shard_term[10m])) > 5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "a shard has frequent leader elections"
          runbook: docs/monitoring.md#kvelectionsfrequent
      - alert: KvRequestsFailing
        expr: sum by (cluster) (rate(kv_requests_failed_total{reason=~"DEADLINE_EXCEEDED|INTERNAL|NO_LEADER|OUTCOME_UNKNOWN|OVERLOADED|READ_ONLY"}[5m])) > 0.01 * sum by (cluster) (rate(kv_request_seconds_count[5m]))
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "more than 1% of requests are failing"
          runbook: docs/monitoring.md#kvrequestsfailing
      - alert: KvPanic
        expr: increase(kv_panics_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "a request or background job panicked on {{ $labels.instance }}"
          runbook: docs/monitoring.md#kvpanic
      - alert: KvConsumerBehind
        expr: max by (cluster, keyspace, consumer) (kv_consumer_lag_seconds) >= 60
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "consumer {{ $labels.consumer }} in keyspace {{ $labels.keyspace }} has stopped or lags"
          runbook: docs/monitoring.md#kvconsumerbehind
      - alert: KvConsumerLost
        expr: max by (cluster, keyspace, consumer) (kv_consumer_lost) == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "consumer {{ $labels.consumer }} in keyspace {{ $labels.keyspace }} has lost its position"
          runbook: docs/monitoring.md#kvconsumerlost
      - alert: KvStandbyBehind
        expr: min by (cluster, keyspace) (kv_standby_lag_seconds) > 60
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "standby keyspace {{ $labels.keyspace }} lacks the changes of more than a minute"
          runbook: docs/monitoring.md#kvstandbybehind
      - alert: KvTransactionStuck
        expr: max by (cluster, shard) (kv_shard_oldest_lock_seconds * kv_shard_leader) > 60
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "a transaction keeps keys of shard {{ $labels.shard }} locked"
          runbook: docs/monitoring.md#kvtransactionstuck
      - alert: KvArchiveIncomplete
        expr: >-
          min by (cluster, schedule) (kv_backup_unarchived_keyspaces) > 0
          or min by (cluster, schedule) (kv_backup_archive_lag_seconds) > 900
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "the archive of schedule {{ $labels.schedule }} is behind or leaves out keyspaces"
          runbook: docs/monitoring.md#kvarchiveincomplete
      - alert: KvBackupLate
        expr: min by (cluster, schedule) (kv_backup_age_seconds / kv_backup_interval_seconds) > 2
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "schedule {{ $labels.schedule }} has missed a backup"
          runbook: docs/monitoring.md#kvbackuplate
      - alert: KvCertificateExpires
        expr: kv_certificate_expiry_seconds < 7 * 86400
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "the client-facing TLS certificate of {{ $labels.instance }} expires within a week"
          runbook: docs/monitoring.md#kvcertificateexpires
