# promtool test rules alerts_test.yaml
# The first test stays just below every threshold and expects no alerts. Each later test fires at most one alert.
rule_files: [alerts.yaml]
tests:
  - name: nothing
    interval: 1m
    input_series:
      - {series: 'up{job="wheelsched"}', values: '1x69 0'}
      - &scraped {series: 'up{job="wheelsched", instance="n1"}', values: '1x200'}
      - {series: 'wheelsched_peer_up{instance="n1", peer="n2"}', values: '1x67 0 0 1'}
      - {series: 'wheelsched_ready', values: '1x68 0 0'}
      - {series: 'wheelsched_groups_without_leader', values: '0+0x69 3'}
      - {series: 'wheelsched_lateness_seconds_bucket{class="precise", le="1.0"}', values: '0+995x70'}
      - {series: 'wheelsched_lateness_seconds_bucket{class="precise", le="5.0"}', values: '0+1000x70'}
      - {series: 'wheelsched_lateness_seconds_bucket{class="precise", le="+Inf"}', values: '0+1000x70'}
      - {series: 'wheelsched_lateness_seconds_bucket{class="flexible", le="1.0"}', values: '0+0x70'}
      - {series: 'wheelsched_lateness_seconds_bucket{class="flexible", le="5.0"}', values: '0+1000x70'}
      - {series: 'wheelsched_lateness_seconds_bucket{class="flexible", le="+Inf"}', values: '0+1000x70'}
      - {series: 'wheelsched_tenant_first_starts_total{tenant="large"}', values: '0+1000x70'}
      - {series: 'wheelsched_tenant_late_starts_total{tenant="large"}', values: '0+9x70'}
      - {series: 'wheelsched_priority_first_starts_total{priority="critical"}', values: '0+1000x70'}
      - {series: 'wheelsched_priority_late_starts_total{priority="critical"}', values: '0+9x70'}
      - {series: 'wheelsched_priority_first_starts_total{priority="bulk"}', values: '0+1000x70'}
      - {series: 'wheelsched_priority_late_starts_total{priority="bulk"}', values: '0+1000x70'}
      - {series: 'wheelsched_ready{instance="s1"}', values: '0+0x70'}
      - {series: 'wheelsched_standby{instance="s1"}', values: '1x70'}
      - {series: 'wheelsched_standby_lag_seconds', values: '59x70'}
      - {series: 'wheelsched_groups_at_zone_risk', values: '0+0x20 9x49'}
      - {series: 'wheelsched_dispatch_lag_seconds', values: '0.9x70'}
      - {series: 'wheelsched_queue_oldest_age_seconds{tenant="acme", queue="mail"}', values: '500x70'}
      - {series: 'wheelsched_queue_claim_age_seconds{tenant="acme", queue="mail", instance="n1"}', values: '900x70'}
      - {series: 'wheelsched_queue_claim_age_seconds{tenant="acme", queue="mail", instance="n2"}', values: '0+0x70'}
      - {series: 'wheelsched_queue_oldest_age_seconds{tenant="acme", queue="paused"}', values: '900x70'}
      - {series: 'wheelsched_queue_claim_age_seconds{tenant="acme", queue="paused"}', values: '900x70'}
      - {series: 'wheelsched_queue_paused{tenant="acme", queue="paused"}', values: '1x70'}
      - {series: 'wheelsched_canary_success_timestamp_seconds{group="7", instance="n1"}', values: '0+0x70'}
      - {series: 'wheelsched_canary_success_timestamp_seconds{group="7", instance="n2"}', values: '0+60x70'}
      - {series: 'wheelsched_store_writable', values: '1x70'}
      - {series: 'wheelsched_jobs_finished_total{tenant="acme", queue="mail", status="DEAD"}', values: '0+0x65 8x4'}
      - {series: 'wheelsched_lease_expired_total', values: '0+4x70'}
      - {series: 'wheelsched_attempts_total', values: '0+100x70'}
      - {series: 'wheelsched_disk_free_bytes', values: '1e11-1e7x70'}
      - {series: 'wheelsched_fsync_seconds_bucket{le="0.05"}', values: '0+995x70'}
      - {series: 'wheelsched_fsync_seconds_bucket{le="5.0"}', values: '0+1000x70'}
      - {series: 'wheelsched_fsync_seconds_bucket{le="+Inf"}', values: '0+1000x70'}
      - {series: 'wheelsched_clock_offset_seconds{peer="n2"}', values: '0.15x70'}
      - {series: wheelsched_data_ahead_seconds, values: '0x70'}
      - {series: 'wheelsched_memory_used_bytes{instance="n1"}', values: '690x69 900'}
      - {series: 'wheelsched_memory_limit_bytes{instance="n1"}', values: '1000x70'}
      - {series: 'wheelsched_memory_used_bytes{instance="n2"}', values: '900x70'}
      - {series: 'wheelsched_memory_limit_bytes{instance="n2"}', values: '0x70'}
      - {series: wheelsched_node_degraded, values: '0x64 1 0x4'}
      - {series: 'wheelsched_replica_lag_entries', values: '90000x70'}
      - {series: 'wheelsched_audit_repairs_total', values: '1x70'}
      - {series: 'wheelsched_backup_success_timestamp_seconds', values: '-90000x70'}
      - {series: 'wheelsched_certificate_end_timestamp_seconds', values: '0+0x70'}
    promql_expr_test:
      - {expr: &firing 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 70m, exp_samples: []}

  - name: WheelschedDown
    interval: 1m
    input_series:
      - {series: 'up{job="wheelsched"}', values: '0+0x70'}
      - {series: 'wheelsched_peer_up{instance="n1", peer="n2"}', values: '0+0x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedDown"}', value: 1}]}

  - name: WheelschedNodeMissing, when one node's series vanish
    interval: 1m
    input_series:
      - *scraped
      - {series: 'up{job="wheelsched", instance="n2"}', values: '1x70'}
      - {series: 'up{job="wheelsched", instance="n3"}', values: '1x60 stale'}
      - {series: 'wheelsched_peer_up{instance="n1", peer="n2"}', values: '1x70'}
      - {series: 'wheelsched_peer_up{instance="n1", peer="n3"}', values: '1x60 0+0x9'}
      - {series: 'wheelsched_peer_up{instance="n2", peer="n3"}', values: '1x60 0+0x9'}
      - {series: 'wheelsched_peer_up{instance="n3", peer="n1"}', values: '1x60 stale'}
      - {series: 'wheelsched_groups_without_leader', values: '0+0x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedNodeMissing"}', value: 1}]}

  - name: WheelschedLinkBroken
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_peer_up{instance="n1", peer="n2"}', values: '1x60 0+0x9'}
      - {series: 'wheelsched_peer_up{instance="n3", peer="n2"}', values: '1x70'}
      - {series: 'wheelsched_groups_without_leader{instance="n1"}', values: '0+0x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedLinkBroken"}', value: 1}]}

  - name: WheelschedAbsent, when all series vanish
    interval: 1m
    input_series:
      - {series: 'up{job="wheelsched", instance="n1"}', values: '1x60 stale'}
      - {series: 'up{job="wheelsched", instance="n2"}', values: '1x60 stale'}
      - {series: 'wheelsched_peer_up{instance="n1", peer="n2"}', values: '1x60 stale'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedAbsent"}', value: 1}]}

  - name: WheelschedNotReady
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_ready', values: '0+0x70'}
      - {series: 'wheelsched_store_writable', values: '1x70'}
      - {series: 'wheelsched_groups_without_leader', values: '0+0x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedNotReady"}', value: 1}]}

  - name: WheelschedNoLeader
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_groups_without_leader', values: '3x70'}
      - {series: 'wheelsched_ready', values: '0+0x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedNoLeader"}', value: 1}]}

  - name: WheelschedLate
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_lateness_seconds_bucket{class="precise", le="1.0"}', values: '0+900x70'}
      - {series: 'wheelsched_lateness_seconds_bucket{class="precise", le="5.0"}', values: '0+1000x70'}
      - {series: 'wheelsched_lateness_seconds_bucket{class="precise", le="+Inf"}', values: '0+1000x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedLate"}', value: 1}]}

  - name: nothing, when a handful of jobs are all late
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_tenant_first_starts_total{tenant="tiny"}', values: '0+1x70'}
      - {series: 'wheelsched_tenant_late_starts_total{tenant="tiny"}', values: '0+1x70'}
      - {series: 'wheelsched_priority_first_starts_total{priority="critical"}', values: '0+1x70'}
      - {series: 'wheelsched_priority_late_starts_total{priority="critical"}', values: '0+1x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: []}

  - name: nothing, when jobs are late only once
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_tenant_first_starts_total{tenant="acme"}', values: '0+100x70'}
      - {series: 'wheelsched_tenant_late_starts_total{tenant="acme"}', values: '0x30 100x39'}
      - {series: 'wheelsched_priority_first_starts_total{priority="critical"}', values: '0+100x70'}
      - {series: 'wheelsched_priority_late_starts_total{priority="critical"}', values: '0x30 100x39'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 70m, exp_samples: []}

  - name: WheelschedTenantLate, for a tenant that has 0.5% of the jobs on two nodes
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_tenant_first_starts_total{tenant="large"}', values: '0+796x70'}
      - {series: 'wheelsched_tenant_late_starts_total{tenant="large"}', values: '0x70'}
      - {series: 'wheelsched_tenant_first_starts_total{tenant="small", instance="n1"}', values: '0+2x70'}
      - {series: 'wheelsched_tenant_late_starts_total{tenant="small", instance="n1"}', values: '0+2x70'}
      - {series: 'wheelsched_tenant_first_starts_total{tenant="small", instance="n2"}', values: '0+2x70'}
      - {series: 'wheelsched_tenant_late_starts_total{tenant="small", instance="n2"}', values: '0+2x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedTenantLate"}', value: 1}]}
      - {expr: 'count by (tenant) (ALERTS)', eval_time: 70m, exp_samples: [{labels: '{tenant="small"}', value: 1}]}

  - name: WheelschedCriticalLate
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_priority_first_starts_total{priority="critical"}', values: '0+200x70'}
      - {series: 'wheelsched_priority_late_starts_total{priority="critical"}', values: '0+3x70'}
      - {series: 'wheelsched_priority_first_starts_total{priority="default"}', values: '0+100000x70'}
      - {series: 'wheelsched_priority_late_starts_total{priority="default"}', values: '0x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedCriticalLate"}', value: 1}]}

  - name: nothing, when critical jobs are late for only a minute
    interval: 15s
    input_series:
      - {series: 'wheelsched_priority_first_starts_total{priority="critical"}', values: '0+25x160'}
      - {series: 'wheelsched_priority_late_starts_total{priority="critical"}', values: '0x59 25+25x3 100x96'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertname="WheelschedCriticalLate", alertstate="firing"}[1h])', eval_time: 40m, exp_samples: []}

  - name: WheelschedCriticalLate, five minutes after critical jobs began to be late
    interval: 15s
    input_series:
      - {series: 'wheelsched_priority_first_starts_total{priority="critical"}', values: '0+25x160'}
      - {series: 'wheelsched_priority_late_starts_total{priority="critical"}', values: '0x60 25+25x99'}
    promql_expr_test:
      - {expr: &critical 'count(ALERTS{alertname="WheelschedCriticalLate", alertstate="firing"})', eval_time: 20m, exp_samples: []}
      - {expr: *critical, eval_time: 21m, exp_samples: [{labels: '{}', value: 1}]}

  - name: WheelschedCriticalLate, for late critical jobs every three minutes
    interval: 1m
    input_series:
      - {series: 'wheelsched_priority_first_starts_total{priority="critical"}', values: &batches '0x10 20x2 40x2 60x2 80x2 100x2 120x2'}
      - {series: 'wheelsched_priority_late_starts_total{priority="critical"}', values: *batches}
    promql_expr_test:
      - {expr: *critical, eval_time: 25m, exp_samples: [{labels: '{}', value: 1}]}

  - name: WheelschedDispatchLate
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_dispatch_lag_seconds', values: '2x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedDispatchLate"}', value: 1}]}

  - name: WheelschedNoWorker
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_queue_oldest_age_seconds{tenant="acme", queue="mail"}', values: '200x70'}
      - {series: 'wheelsched_queue_claim_age_seconds{tenant="acme", queue="mail"}', values: '200x70'}
      - {series: 'wheelsched_queue_paused{tenant="acme", queue="mail"}', values: '0+0x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedNoWorker"}', value: 1}]}

  - name: WheelschedCanary
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_canary_success_timestamp_seconds{group="7"}', values: '4000x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedCanary"}', value: 1}]}

  - name: WheelschedDiskFull
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_store_writable', values: '0+0x70'}
      - {series: 'wheelsched_ready', values: '0+0x70'}
      - {series: 'wheelsched_disk_free_bytes', values: '1e9x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedDiskFull"}', value: 1}]}

  - name: WheelschedStoreDamaged
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_store_damaged', values: '0x60 1x10'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedStoreDamaged"}', value: 1}]}

  - name: WheelschedMemoryHigh
    interval: 1m
    input_series:
      - *scraped
      - {series: wheelsched_memory_used_bytes, values: '600x66 710x3'}
      - {series: wheelsched_memory_limit_bytes, values: '1000x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedMemoryHigh"}', value: 1}]}

  - name: WheelschedQueueGrows
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_queue_oldest_age_seconds{tenant="acme", queue="mail"}', values: '700x70'}
      - {series: 'wheelsched_queue_claim_age_seconds{tenant="acme", queue="mail"}', values: '0+0x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedQueueGrows"}', value: 1}]}

  - name: WheelschedKeyBlocked
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_queue_problem_seconds{tenant="acme", queue="ledger", problem="key-blocked"}', values: '60+60x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedKeyBlocked"}', value: 1}]}

  - name: WheelschedJobsUndecodable
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_queue_problem_jobs{tenant="acme", queue="ledger", problem="undecodable"}', values: '4x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedJobsUndecodable"}', value: 1}]}

  - name: WheelschedPayloadsUnavailable
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_queue_problem_jobs{tenant="acme", queue="ledger", problem="payload-unavailable"}', values: '4x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedPayloadsUnavailable"}', value: 1}]}

  - name: WheelschedJobsDie
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_queue_problem_jobs{tenant="acme", queue="mail", problem="dying"}', values: '11x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedJobsDie"}', value: 1}]}

  - name: WheelschedLeasesExpire
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_lease_expired_total', values: '0+10x70'}
      - {series: 'wheelsched_attempts_total', values: '0+100x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedLeasesExpire"}', value: 1}]}

  - name: WheelschedDiskFills
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_disk_free_bytes', values: '1e11-1e8x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedDiskFills"}', value: 1}]}

  - name: WheelschedDiskSlow
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_fsync_seconds_bucket{le="0.05"}', values: '0+900x70'}
      - {series: 'wheelsched_fsync_seconds_bucket{le="5.0"}', values: '0+1000x70'}
      - {series: 'wheelsched_fsync_seconds_bucket{le="+Inf"}', values: '0+1000x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedDiskSlow"}', value: 1}]}

  - name: WheelschedNodeDegraded
    interval: 1m
    input_series:
      - *scraped
      - {series: wheelsched_node_degraded, values: '0x60 1 0 1 1 0 1 1 1 1 0'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedNodeDegraded"}', value: 1}]}

  - name: WheelschedClock
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_clock_offset_seconds{peer="n2"}', values: '-1x70'}
      - {series: 'wheelsched_ready', values: '0+0x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedClock"}', value: 1}]}

  - name: WheelschedDataAhead
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_data_ahead_seconds', values: '86400-60x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedDataAhead"}', value: 1}]}

  - name: WheelschedReplicaBehind
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_replica_lag_entries', values: '200000x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedReplicaBehind"}', value: 1}]}

  - name: WheelschedStandbyBehind
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_standby_lag_seconds', values: '0+60x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 3m, exp_samples: [{labels: '{alertname="WheelschedStandbyBehind"}', value: 1}]}

  - name: WheelschedPlacementRisk
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_groups_at_zone_risk', values: '0+0x70'}
      - {series: 'wheelsched_groups_at_machine_risk', values: '9x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedPlacementRisk"}', value: 1}]}

  - name: WheelschedAuditRepairs
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_audit_repairs_total', values: '0+0x65 1x4'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedAuditRepairs"}', value: 1}]}

  - name: WheelschedArchiveBehind
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_archive_lag_seconds', values: '0+60x130'}
    promql_expr_test:
      - {expr: *firing, eval_time: 110m, exp_samples: []}
      - {expr: *firing, eval_time: 130m, exp_samples: [{labels: '{alertname="WheelschedArchiveBehind"}', value: 1}]}

  - name: WheelschedBackupBehind
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_backup_lag_seconds', values: '45x70 105+60x20'}
      - {series: 'wheelsched_backup_lag_max_seconds', values: '60x91'}
      - {series: 'wheelsched_backup_success_timestamp_seconds', values: '-200000x91'}
    promql_expr_test:
      - {expr: *firing, eval_time: 75m, exp_samples: []}
      - {expr: *firing, eval_time: 80m, exp_samples: [{labels: '{alertname="WheelschedBackupBehind"}', value: 1}]}

  - name: WheelschedBackupOld
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_backup_success_timestamp_seconds', values: '-200000x70'}
      - {series: 'wheelsched_backup_lag_seconds', values: '0x70'}
      - {series: 'wheelsched_backup_lag_max_seconds', values: '0x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedBackupOld"}', value: 1}]}

  - name: WheelschedCertificateExpires
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_certificate_end_timestamp_seconds', values: '86400x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="WheelschedCertificateExpires"}', value: 1}]}

  - name: what the one on call reads
    interval: 1m
    input_series:
      - *scraped
      - {series: 'wheelsched_ready{instance="n1:8080"}', values: '1x70'}
      - {series: 'wheelsched_queue_oldest_age_seconds{tenant="acme", queue="mail"}', values: '700x70'}
    alert_rule_test:
      - alertname: WheelschedQueueGrows
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: ticket, tenant: acme, queue: mail}
            exp_annotations:
              summary: The oldest job in acme/mail has waited for 11m 40s
              console_url: http://n1:8080/ui/#/queues?tenant=acme
              runbook_url: docs/reference/problems.md#wheelschedqueuegrows
