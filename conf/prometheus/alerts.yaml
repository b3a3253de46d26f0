# Alerting rules for one cluster, scraped as the job "wheelsched". Tested by: promtool test rules alerts_test.yaml
#
# Adapt the two links. Prefix "docs/reference/problems.md" with the URL of your copy of the documentation. console_url uses the scrape
# address of a live node; replace it if people reach the console over HTTPS or through a proxy.
groups:
  - name: wheelsched
    rules:
      - alert: WheelschedDown
        expr: up{job="wheelsched"} == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: '{{ $labels.instance }} cannot be scraped (up is {{ $value }})'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/reference/problems.md#wheelscheddown

      # A pod that is deleted or cannot be scheduled has no `up` series, so only its peers miss it. Excludes what other alerts cover.
      - alert: WheelschedNodeMissing
        expr: |
          max by (peer) (wheelsched_peer_up) == 0
          unless on () count(up{job="wheelsched"} == 0) >= count(max by (peer) (wheelsched_peer_up) == 0)
          unless on () wheelsched_groups_without_leader > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: 'No node is connected to {{ $labels.peer }} (peer_up is {{ $value }})'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/reference/problems.md#wheelschednodemissing

      # Another node reaches the peer, so it is running. A node that is cut off from the leaders has its own alert.
      - alert: WheelschedLinkBroken
        expr: |
          wheelsched_peer_up == 0
          and on (peer) max by (peer) (wheelsched_peer_up) == 1
          unless on (instance) wheelsched_groups_without_leader > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $labels.instance }} cannot connect to {{ $labels.peer }}, although other nodes can (peer_up is {{ $value }})'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/reference/problems.md#wheelschedlinkbroken

      - alert: WheelschedAbsent
        expr: absent(up{job="wheelsched"})
        for: 2m
        labels: {severity: page}
        annotations:
          summary: 'Prometheus finds no node to scrape'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/reference/problems.md#wheelschedabsent

      # Excludes standby nodes, and the causes that have their own alerts.
      - alert: WheelschedNotReady
        expr: |
          wheelsched_ready == 0
          unless wheelsched_standby == 1
          unless wheelsched_store_writable == 0
          unless wheelsched_groups_without_leader > 0
          unless min without (peer) (abs(wheelsched_clock_offset_seconds)) > 0.2
        for: 2m
        labels: {severity: page}
        annotations:
          summary: '{{ $labels.instance }} is running but not ready (ready is {{ $value }})'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/reference/problems.md#wheelschednotready

      - alert: WheelschedNoLeader
        expr: max(wheelsched_groups_without_leader) > 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: 'A node cannot reach a leader for {{ $value | printf "%.0f" }} groups'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/reference/problems.md#wheelschednoleader

      - alert: WheelschedLate
        expr: histogram_quantile(0.99, sum by (le) (rate(wheelsched_lateness_seconds_bucket{class="precise"}[5m]))) > 1
        for: 5m
        labels: {severity: page}
        annotations:
          summary: '1% of precise jobs start more than {{ $value | humanizeDuration }} late'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/'
          runbook_url: docs/reference/problems.md#wheelschedlate

      # The second condition keeps this alert and the next quiet about a handful of jobs.
      - alert: WheelschedTenantLate
        expr: |
          sum by (tenant) (rate(wheelsched_tenant_late_starts_total[5m])) / sum by (tenant) (rate(wheelsched_tenant_first_starts_total[5m])) > 0.01
          and sum by (tenant) (increase(wheelsched_tenant_late_starts_total[5m])) > 10
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $value | humanizePercentage }} of the precise jobs of {{ $labels.tenant }} start more than a second late'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/queues?tenant={{ $labels.tenant }}'
          runbook_url: docs/reference/problems.md#wheelschedtenantlate

      # One burst stays in the five-minute window for longer than `for`. So jobs must also be starting late now, or have done so before it.
      - alert: WheelschedCriticalLate
        expr: |
          sum(rate(wheelsched_priority_late_starts_total{priority="critical"}[5m]))
            / sum(rate(wheelsched_priority_first_starts_total{priority="critical"}[5m])) > 0.01
          and sum(increase(wheelsched_priority_late_starts_total{priority="critical"}[5m])) > 10
          and (
            sum(increase(wheelsched_priority_late_starts_total{priority="critical"}[1m])) > 0
            or sum(increase(wheelsched_priority_late_starts_total{priority="critical"}[5m] offset 5m)) > 0
          )
        for: 5m
        labels: {severity: page}
        annotations:
          summary: '{{ $value | humanizePercentage }} of critical jobs start more than five seconds late'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/'
          runbook_url: docs/reference/problems.md#wheelschedcriticallate

      - alert: WheelschedDispatchLate
        expr: wheelsched_dispatch_lag_seconds > 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: '{{ $labels.instance }} is firing timers {{ $value | humanizeDuration }} late'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/reference/problems.md#wheelscheddispatchlate

      # The second condition covers the first 1,000 queues while the diagnosis is incomplete, as during an upgrade.
      - alert: WheelschedNoWorker
        expr: |
          max by (tenant, queue) (wheelsched_queue_problem_seconds{problem="no-worker"}) > 120
          or (
            max by (tenant, queue) (wheelsched_queue_oldest_age_seconds) > 120
            and min by (tenant, queue) (wheelsched_queue_claim_age_seconds) > 60
            unless max by (tenant, queue) (wheelsched_queue_paused) == 1
          )
        for: 2m
        labels: {severity: page}
        annotations:
          summary: 'Jobs in {{ $labels.tenant }}/{{ $labels.queue }} have waited for {{ $value | humanizeDuration }}, and no worker is polling'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/queues?tenant={{ $labels.tenant }}'
          runbook_url: docs/reference/problems.md#wheelschednoworker

      # The threshold is 2.5 times scheduler.canary_interval_s.
      - alert: WheelschedCanary
        expr: time() - max by (group) (wheelsched_canary_success_timestamp_seconds) > 150
        labels: {severity: page}
        annotations:
          summary: 'No canary job in group {{ $labels.group }} has succeeded for {{ $value | humanizeDuration }}'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/reference/problems.md#wheelschedcanary

      - alert: WheelschedDiskFull
        expr: wheelsched_store_writable == 0
        labels: {severity: page}
        annotations:
          summary: 'The disk of {{ $labels.instance }} is nearly full, and new jobs are rejected (writable is {{ $value }})'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/reference/problems.md#wheelscheddiskfull

      - alert: WheelschedStoreDamaged
        expr: wheelsched_store_damaged == 1
        labels: {severity: page}
        annotations:
          summary: 'The stored data of {{ $labels.instance }} is damaged (damaged is {{ $value }})'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/reference/problems.md#wheelschedstoredamaged

      # A node is killed at its limit, and a backlog can get there within minutes.
      - alert: WheelschedMemoryHigh
        expr: wheelsched_memory_used_bytes / (wheelsched_memory_limit_bytes > 0) > 0.7
        for: 2m
        labels: {severity: page}
        annotations:
          summary: '{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory limit'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/reference/problems.md#wheelschedmemoryhigh

      - alert: WheelschedQueueGrows
        expr: |
          max by (tenant, queue) (wheelsched_queue_oldest_age_seconds) > 600
          unless max by (tenant, queue) (wheelsched_queue_paused) == 1
          or max by (tenant, queue) (wheelsched_queue_problem_seconds{problem=~"no-worker|late|at-cap"}) > 600
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: 'The oldest job in {{ $labels.tenant }}/{{ $labels.queue }} has waited for {{ $value | humanizeDuration }}'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/queues?tenant={{ $labels.tenant }}'
          runbook_url: docs/reference/problems.md#wheelschedqueuegrows

      - alert: WheelschedKeyBlocked
        expr: max by (tenant, queue) (wheelsched_queue_problem_seconds{problem="key-blocked"}) > 600
        labels: {severity: ticket}
        annotations:
          summary: 'A job key in {{ $labels.tenant }}/{{ $labels.queue }} has been blocked by one job for {{ $value | humanizeDuration }}'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/?tenant={{ $labels.tenant }}'
          runbook_url: docs/reference/problems.md#wheelschedkeyblocked

      - alert: WheelschedJobsUndecodable
        expr: max by (tenant, queue) (wheelsched_queue_problem_jobs{problem="undecodable"}) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: 'Workers lack the codec or the key for jobs in {{ $labels.tenant }}/{{ $labels.queue }}'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/?tenant={{ $labels.tenant }}'
          runbook_url: docs/reference/problems.md#wheelschedjobsundecodable

      - alert: WheelschedPayloadsUnavailable
        expr: max by (tenant, queue) (wheelsched_queue_problem_jobs{problem="payload-unavailable"}) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: 'Payloads cannot be downloaded for jobs in {{ $labels.tenant }}/{{ $labels.queue }}'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/?tenant={{ $labels.tenant }}'
          runbook_url: docs/reference/problems.md#wheelschedpayloadsunavailable

      - alert: WheelschedJobsDie
        expr: max by (tenant, queue) (wheelsched_queue_problem_jobs{problem="dying"}) > 10
        labels: {severity: ticket}
        annotations:
          summary: '{{ $value | printf "%.0f" }} jobs in {{ $labels.tenant }}/{{ $labels.queue }} died within 15 minutes'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/dead-letters?tenant={{ $labels.tenant }}'
          runbook_url: docs/reference/problems.md#wheelschedjobsdie

      - alert: WheelschedLeasesExpire
        expr: sum(rate(wheelsched_lease_expired_total[10m])) / sum(rate(wheelsched_attempts_total[10m])) > 0.05
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $value | humanizePercentage }} of attempts end with an expired lease'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/jobs?status=RETRYING'
          runbook_url: docs/reference/problems.md#wheelschedleasesexpire

      - alert: WheelschedDiskFills
        expr: predict_linear(wheelsched_disk_free_bytes[6h], 86400) < 2^31 unless wheelsched_store_writable == 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: 'At this rate {{ $labels.instance }} will have {{ $value | humanize1024 }}B of disk left in a day'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/reference/problems.md#wheelscheddiskfills

      - alert: WheelschedDiskSlow
        expr: histogram_quantile(0.99, rate(wheelsched_fsync_seconds_bucket[5m])) > 0.05
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: '1% of fsyncs take more than {{ $value | humanizeDuration }} on {{ $labels.instance }}'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/reference/problems.md#wheelscheddiskslow

      # A node may lead again between its relapses, so this looks at the share of the time.
      - alert: WheelschedNodeDegraded
        expr: avg_over_time(wheelsched_node_degraded[10m]) > 0.25
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $labels.instance }} was too sick to lead for {{ $value | humanizePercentage }} of the last 10 minutes'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/reference/problems.md#wheelschednodedegraded

      - alert: WheelschedClock
        expr: abs(wheelsched_clock_offset_seconds) > 0.2
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: 'The clocks of {{ $labels.instance }} and {{ $labels.peer }} are {{ $value | humanizeDuration }} apart'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/reference/problems.md#wheelschedclock

      - alert: WheelschedDataAhead
        expr: max(wheelsched_data_ahead_seconds) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: 'The data is {{ $value | humanizeDuration }} ahead of the clock, so schedules may not be running'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/reference/problems.md#wheelscheddataahead

      - alert: WheelschedReplicaBehind
        expr: wheelsched_replica_lag_entries > 100000
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: 'A follower of {{ $labels.instance }} is {{ $value | printf "%.0f" }} entries behind'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/reference/problems.md#wheelschedreplicabehind

      - alert: WheelschedStandbyBehind
        expr: max(wheelsched_standby_lag_seconds) >= 60
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: 'The standby nodes are {{ $value | humanizeDuration }} behind'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/reference/problems.md#wheelschedstandbybehind

      - alert: WheelschedPlacementRisk
        expr: max(wheelsched_groups_at_zone_risk) > 0 or max(wheelsched_groups_at_machine_risk) > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: '{{ $value | printf "%.0f" }} groups would lose their majority with one zone or machine'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/reference/problems.md#wheelschedplacementrisk

      - alert: WheelschedAuditRepairs
        expr: increase(wheelsched_audit_repairs_total[1h]) > 0
        labels: {severity: ticket}
        annotations:
          summary: '{{ $labels.instance }} reloaded {{ $value | printf "%.0f" }} jobs that were missing from memory; please report this bug'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/reference/problems.md#wheelschedauditrepairs

      - alert: WheelschedArchiveBehind
        expr: wheelsched_archive_lag_seconds > 7200
        labels: {severity: ticket}
        annotations:
          summary: '{{ $labels.instance }} has not reached its archive for {{ $value | humanizeDuration }}'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/reference/problems.md#wheelschedarchivebehind

      - alert: WheelschedBackupBehind
        expr: max(wheelsched_backup_lag_seconds > 2 * wheelsched_backup_lag_max_seconds)
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: 'The continuous backup is {{ $value | humanizeDuration }} behind'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/reference/problems.md#wheelschedbackupbehind

      - alert: WheelschedBackupOld
        expr: time() - max(wheelsched_backup_success_timestamp_seconds) > 172800 unless max(wheelsched_backup_lag_max_seconds) > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: 'The last backup is {{ $value | humanizeDuration }} old'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/reference/problems.md#wheelschedbackupold

      - alert: WheelschedCertificateExpires
        expr: (wheelsched_certificate_end_timestamp_seconds > 0) - time() < 14 * 86400
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: 'A certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}'
          console_url: '{{ with query "wheelsched_ready unless wheelsched_standby == 1" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/reference/problems.md#wheelschedcertificateexpires
