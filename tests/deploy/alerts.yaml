# For `promtool test rules`: the series are healthy for ten minutes, and then show the cause of one alert each.
rule_files: [../../deploy/prometheus/rules.yaml]
tests:
  - name: KvNodeDown
    interval: 1m
    input_series:
      - { series: 'up{job="kv",instance="a"}', values: 1x9 0x30 }
      - { series: 'kv_ready{job="kv",instance="a"}', values: 1x9 stale }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 35m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvNodeDown"}', value: 1 }]
  - name: KvNodeNotReady
    interval: 1m
    input_series:
      - { series: 'up{job="kv",instance="a"}', values: 1x40 }
      - { series: 'kv_ready{job="kv",instance="a"}', values: 1x9 0x30 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 35m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvNodeNotReady"}', value: 1 }]
  - name: KvDiskHung
    interval: 1m
    input_series:
      - { series: 'kv_unfit{job="kv",instance="a",cause="hung_disk"}', values: 0x9 1x30 }
      - { series: 'kv_may_lead{job="kv",instance="a"}', values: 1x9 0x30 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 35m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvDiskHung"}', value: 1 }]
  - name: KvNodeCutOff
    interval: 1m
    input_series:
      - { series: 'kv_unfit{job="kv",instance="a",cause="no_inbound_links"}', values: 0x9 1x30 }
      - { series: 'kv_may_lead{job="kv",instance="a"}', values: 1x9 0x30 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 35m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvNodeCutOff"}', value: 1 }]
  - name: KvShardUnavailable
    interval: 1m
    input_series:
      - { series: 'kv_shard_leader{job="kv",instance="a",shard="2"}', values: 1x40 }
      - { series: 'kv_shard_no_quorum{job="kv",instance="a",shard="2"}', values: 0x9 1x30 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 35m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvShardUnavailable"}', value: 1 }]
  - name: KvReplicaLagging
    interval: 1m
    input_series:
      - { series: 'kv_shard_lag_entries{job="kv",instance="a",shard="2",node="3"}', values: 5x9 20000x30 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 35m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvReplicaLagging"}', value: 1 }]
  - name: KvReplicaDiffers
    interval: 1m
    input_series:
      - { series: 'kv_replica_checks_differing_total{job="kv",instance="a"}', values: 0x9 1x30 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 35m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvReplicaDiffers"}', value: 1 }]
  - name: KvDiskFilling
    interval: 1m
    input_series:
      - { series: 'kv_disk_full_in_seconds{job="kv",instance="a"}', values: 5000000x9 1000000x80 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 75m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvDiskFilling"}', value: 1 }]
  - name: KvDiskLow
    interval: 1m
    input_series:
      - { series: 'kv_disk_free_bytes{job="kv",instance="a"}', values: 50x9 9x30 }
      - { series: 'kv_disk_total_bytes{job="kv",instance="a"}', values: 100x40 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 35m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvDiskLow"}', value: 1 }]
  - name: KvDiskFull
    interval: 1m
    input_series:
      - { series: 'kv_read_only{job="kv",instance="a"}', values: 0x9 1x30 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 35m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvDiskFull"}', value: 1 }]
  - name: KvClockOff
    interval: 1m
    input_series:
      - { series: 'kv_may_lead{job="kv",instance="a"}', values: 1x9 0x30 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 35m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvClockOff"}', value: 1 }]
  - name: KvDiskSlow
    interval: 1m
    input_series:
      - { series: 'kv_stage_seconds_bucket{job="kv",instance="a",stage="fsync",le="0.05"}', values: 0+100x9 900x30 }
      - { series: 'kv_stage_seconds_bucket{job="kv",instance="a",stage="fsync",le="0.4"}', values: 0+100x40 }
      - { series: 'kv_stage_seconds_bucket{job="kv",instance="a",stage="fsync",le="+Inf"}', values: 0+100x40 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 35m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvDiskSlow"}', value: 1 }]
  - name: KvWritesPaced
    interval: 1m
    input_series:
      - { series: 'kv_flow_write_rate_bytes{job="kv",instance="a",class="regular"}', values: 0x9 1000000x30 }
      - { series: 'kv_flow_write_rate_bytes{job="kv",instance="a",class="bulk"}', values: 500000x40 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 35m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvWritesPaced"}', value: 1 }]
  - name: KvWritesStalled
    interval: 1m
    input_series:
      - { series: 'kv_data_write_stalled{job="kv",instance="a"}', values: 0x9 1x30 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 35m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvWritesStalled"}', value: 1 }]
  - name: KvJobStalled
    interval: 1m
    input_series:
      - { series: 'kv_stalled_jobs{job="kv",instance="a"}', values: 0x9 1x30 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 35m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvJobStalled"}', value: 1 }]
  - name: KvElectionsFrequent
    interval: 1m
    input_series:
      - { series: 'kv_shard_term{job="kv",instance="a",shard="2"}', values: 1x9 2+1x30 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 35m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvElectionsFrequent"}', value: 1 }]
  - name: KvRequestsFailing
    interval: 1m
    input_series:
      - { series: 'kv_request_seconds_count{job="kv",instance="a"}', values: 0+1000x40 }
      - { series: 'kv_requests_failed_total{job="kv",instance="a",reason="NOT_LEADER"}', values: 0+500x40 }
      - { series: 'kv_requests_failed_total{job="kv",instance="a",reason="OVERLOADED"}', values: 0x9 0+50x30 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 35m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvRequestsFailing"}', value: 1 }]
  - name: KvPanic
    interval: 1m
    input_series:
      - { series: 'kv_panics_total{job="kv",instance="a",scope="job"}', values: 0x9 1x30 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 35m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvPanic"}', value: 1 }]
  - name: KvConsumerBehind
    interval: 1m
    input_series:
      - { series: 'kv_consumer_lag_seconds{job="kv",instance="a",keyspace="default",consumer="mails"}', values: 0x9 0+60x30 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 35m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvConsumerBehind"}', value: 1 }]
  - name: KvConsumerLost
    interval: 1m
    input_series:
      - { series: 'kv_consumer_lost{job="kv",instance="a",keyspace="default",consumer="mails"}', values: 0x9 1x30 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 35m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvConsumerLost"}', value: 1 }]
  - name: KvStandbyBehind
    interval: 1m
    input_series:
      - { series: 'kv_standby_lag_seconds{job="kv",instance="a",keyspace="orders"}', values: 5x9 0+60x30 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 35m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvStandbyBehind"}', value: 1 }]
  - name: KvTransactionStuck
    interval: 1m
    input_series:
      - { series: 'kv_shard_oldest_lock_seconds{job="kv",instance="a",shard="2"}', values: 0x9 0+60x30 }
      - { series: 'kv_shard_leader{job="kv",instance="a",shard="2"}', values: 1x40 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 35m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvTransactionStuck"}', value: 1 }]
  - name: KvArchiveIncomplete
    interval: 1m
    input_series:
      - { series: 'kv_backup_unarchived_keyspaces{job="kv",instance="a",schedule="daily"}', values: 0x9 1x30 }
      - { series: 'kv_backup_archive_lag_seconds{job="kv",instance="a",schedule="hourly"}', values: 0+60x40 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 35m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvArchiveIncomplete"}', value: 2 }]
  - name: KvBackupLate
    interval: 1m
    input_series:
      - { series: 'kv_backup_age_seconds{job="kv",instance="a",schedule="daily"}', values: 0+60x40 }
      - { series: 'kv_backup_interval_seconds{job="kv",instance="a",schedule="daily"}', values: 600x40 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 35m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvBackupLate"}', value: 1 }]
  - name: KvCertificateExpires
    interval: 1m
    input_series:
      - { series: 'kv_certificate_expiry_seconds{job="kv",instance="a"}', values: 900000x9 500000x30 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 35m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="KvCertificateExpires"}', value: 1 }]
