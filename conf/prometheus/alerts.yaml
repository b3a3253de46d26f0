# Alerting rules for one cluster, scraped as the job "wheelsched". Tested by: promtool test rules alerts_test.yaml
#
# Two links are yours to adapt. Put the address of your copy of the documentation before "docs/runbooks.md". The console is linked at
# a node that is up, by the address that is scraped: replace that if people reach it by https or through a proxy.
groups:
  - name: wheelsched
    rules:
      - alert: WheelschedDown
        expr: up{job="wheelsched"} == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: '{{ $labels.instance }} does not answer (up is {{ $value }})'
          console_url: '{{ with query "wheelsched_ready" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/runbooks.md#wheelscheddown

      # Not for the causes that have an alert of their own.
      - alert: WheelschedNotReady
        expr: |
          wheelsched_ready == 0
          unless wheelsched_store_writable == 0
          unless wheelsched_groups_without_leader > 0
          unless min without (peer) (abs(wheelsched_clock_offset_seconds)) > 0.2
        for: 2m
        labels: {severity: page}
        annotations:
          summary: '{{ $labels.instance }} runs and is not ready (ready is {{ $value }})'
          console_url: '{{ with query "wheelsched_ready" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/runbooks.md#wheelschednotready

      - alert: WheelschedNoLeader
        expr: max(wheelsched_groups_without_leader) > 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: 'A node reaches no leader of {{ $value | printf "%.0f" }} groups'
          console_url: '{{ with query "wheelsched_ready" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/runbooks.md#wheelschednoleader

      - alert: WheelschedLate
        expr: histogram_quantile(0.99, sum by (le) (rate(wheelsched_lateness_seconds_bucket{class="precise"}[5m]))) > 1
        for: 5m
        labels: {severity: page}
        annotations:
          summary: 'One precise job in a hundred starts more than {{ $value | humanizeDuration }} late'
          console_url: '{{ with query "wheelsched_ready" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/'
          runbook_url: docs/runbooks.md#wheelschedlate

      - alert: WheelschedDispatchLate
        expr: wheelsched_dispatch_lag_seconds > 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: '{{ $labels.instance }} fires its timers {{ $value | humanizeDuration }} late'
          console_url: '{{ with query "wheelsched_ready" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/runbooks.md#wheelscheddispatchlate

      - alert: WheelschedNoWorker
        expr: |
          max by (tenant, queue) (wheelsched_queue_oldest_age_seconds) > 120
          and min by (tenant, queue) (wheelsched_queue_claim_age_seconds) > 60
          unless max by (tenant, queue) (wheelsched_queue_paused) == 1
        for: 2m
        labels: {severity: page}
        annotations:
          summary: 'Jobs of {{ $labels.tenant }}/{{ $labels.queue }} have waited for {{ $value | humanizeDuration }}, and no worker asks'
          console_url: '{{ with query "wheelsched_ready" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/queues'
          runbook_url: docs/runbooks.md#wheelschednoworker

      # Two and a half times scheduler.canary_interval_s.
      - alert: WheelschedCanary
        expr: time() - max by (group) (wheelsched_canary_success_timestamp_seconds) > 150
        labels: {severity: page}
        annotations:
          summary: 'No canary of group {{ $labels.group }} has succeeded for {{ $value | humanizeDuration }}'
          console_url: '{{ with query "wheelsched_ready" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/runbooks.md#wheelschedcanary

      - alert: WheelschedDiskFull
        expr: wheelsched_store_writable == 0
        labels: {severity: page}
        annotations:
          summary: 'The disk of {{ $labels.instance }} is nearly full, and it refuses new jobs (writable is {{ $value }})'
          console_url: '{{ with query "wheelsched_ready" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/runbooks.md#wheelscheddiskfull

      - alert: WheelschedQueueGrows
        expr: |
          max by (tenant, queue) (wheelsched_queue_oldest_age_seconds) > 600
          unless max by (tenant, queue) (wheelsched_queue_paused) == 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: 'The oldest job of {{ $labels.tenant }}/{{ $labels.queue }} has waited for {{ $value | humanizeDuration }}'
          console_url: '{{ with query "wheelsched_ready" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/queues'
          runbook_url: docs/runbooks.md#wheelschedqueuegrows

      - alert: WheelschedJobsDie
        expr: sum by (tenant, queue) (increase(wheelsched_jobs_finished_total{status="DEAD"}[15m])) > 10
        labels: {severity: ticket}
        annotations:
          summary: '{{ $value | printf "%.0f" }} jobs of {{ $labels.tenant }}/{{ $labels.queue }} died within 15 minutes'
          console_url: '{{ with query "wheelsched_ready" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/dead-letters'
          runbook_url: docs/runbooks.md#wheelschedjobsdie

      - alert: WheelschedLeasesExpire
        expr: sum(rate(wheelsched_lease_expired_total[10m])) / sum(rate(wheelsched_attempts_total[10m])) > 0.05
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $value | humanizePercentage }} of all attempts end because no heartbeat comes'
          console_url: '{{ with query "wheelsched_ready" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/jobs?status=RETRYING'
          runbook_url: docs/runbooks.md#wheelschedleasesexpire

      - alert: WheelschedDiskFills
        expr: predict_linear(wheelsched_disk_free_bytes[6h], 86400) < 2^31 unless wheelsched_store_writable == 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: 'At this rate {{ $labels.instance }} has {{ $value | humanize1024 }}B of disk left in a day'
          console_url: '{{ with query "wheelsched_ready" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/runbooks.md#wheelscheddiskfills

      - alert: WheelschedDiskSlow
        expr: histogram_quantile(0.99, rate(wheelsched_fsync_seconds_bucket[5m])) > 0.05
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: 'One fsync in a hundred takes more than {{ $value | humanizeDuration }} on {{ $labels.instance }}'
          console_url: '{{ with query "wheelsched_ready" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/runbooks.md#wheelscheddiskslow

      - alert: WheelschedClock
        expr: abs(wheelsched_clock_offset_seconds) > 0.2
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: 'The clocks of {{ $labels.instance }} and {{ $labels.peer }} are {{ $value | humanizeDuration }} apart'
          console_url: '{{ with query "wheelsched_ready" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/runbooks.md#wheelschedclock

      - alert: WheelschedReplicaBehind
        expr: wheelsched_replica_lag_entries > 100000
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: 'A follower of {{ $labels.instance }} is {{ $value | printf "%.0f" }} entries behind'
          console_url: '{{ with query "wheelsched_ready" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/runbooks.md#wheelschedreplicabehind

      - alert: WheelschedAuditRepairs
        expr: increase(wheelsched_audit_repairs_total[1h]) > 0
        labels: {severity: ticket}
        annotations:
          summary: '{{ $labels.instance }} had lost {{ $value | printf "%.0f" }} jobs from memory and found them again; a bug, please report it'
          console_url: '{{ with query "wheelsched_ready" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/runbooks.md#wheelschedauditrepairs

      - alert: WheelschedArchiveBehind
        expr: wheelsched_archive_lag_seconds > 7200
        labels: {severity: ticket}
        annotations:
          summary: '{{ $labels.instance }} has not reached its archive for {{ $value | humanizeDuration }}'
          console_url: '{{ with query "wheelsched_ready" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/runbooks.md#wheelschedarchivebehind

      - alert: WheelschedBackupOld
        expr: time() - max(wheelsched_backup_success_timestamp_seconds) > 172800
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: 'The last backup is {{ $value | humanizeDuration }} old'
          console_url: '{{ with query "wheelsched_ready" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/runbooks.md#wheelschedbackupold

      - alert: WheelschedCertificateExpires
        expr: (wheelsched_certificate_end_timestamp_seconds > 0) - time() < 14 * 86400
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: 'A certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}'
          console_url: '{{ with query "wheelsched_ready" }}http://{{ . | first | label "instance" }}{{ end }}/ui/#/cluster'
          runbook_url: docs/runbooks.md#wheelschedcertificateexpires
