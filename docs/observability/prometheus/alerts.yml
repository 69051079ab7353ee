# Alerts about locks. Adjust the thresholds to your service. docs/reference/troubleshooting.md says what to do for each.
#
#   promtool check rules docs/observability/prometheus/alerts.yml
#   promtool test rules docs/observability/prometheus/alerts_test.yml
groups:
  - name: distlock
    rules:
      # A counter begins with its first event, at 1, and what was not there before has no increase. So the second half, here and
      # below, counts what has come into being meanwhile.
      - alert: DistlockLockLost
        expr: |
          sum by (job, function, reason) (
              (increase(distlock_losses_total{reason=~"gone|expired"}[10m]) > 0)
            or
              (distlock_losses_total{reason=~"gone|expired"} unless distlock_losses_total offset 10m)
          ) > 0
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.function }} lost a lock ({{ $labels.reason }})"
          description: >-
            A body was stopped in the middle, and another caller may have begun before it had ended. `gone`: the server forgot
            the lock, after a restart, an eviction or a failover, or somebody deleted it. `expired`: no renewal came through in
            time, since the server did not answer or the process stood still. What the body had begun needs a look.

      - alert: DistlockResultUnsaved
        expr: |
          sum by (job, function) (
              (increase(distlock_results_unsaved_total[10m]) > 0)
            or
              (distlock_results_unsaved_total unless distlock_results_unsaved_total offset 10m)
          ) > 0
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.function }} couldn't save a result"
          description: Retries get an error, or repeat the work. The log has the key and the cause.

      # Only `refused` needs a person. `left` doesn't fire, because the counters can't tell whether a doubt is still open: a crash counts
      # no `left`, and `resolve` and `forget` count nothing. To find the doubts that no call returns to, run `LockManager::doubts` in a job.
      - alert: DistlockKeyInDoubt
        expr: |
          sum by (job, function) (
              (increase(distlock_doubts_total{result="refused"}[10m]) > 0)
            or
              (distlock_doubts_total{result="refused"} unless distlock_doubts_total offset 10m)
          ) > 0
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.function }} didn't run, because its key is in doubt"
          description: >-
            An earlier call has ended without a result, so its work may be done. The log has the key. Find out what happened, and then
            `resolve` the key or `forget --in-doubt`. See docs/reference/troubleshooting.md#a-key-is-in-doubt.

      - alert: DistlockHeldTooLong
        expr: |
          sum by (job, function) (
              (increase(distlock_losses_total{reason="held_too_long"}[10m]) > 0)
            or
              (distlock_losses_total{reason="held_too_long"} unless distlock_losses_total offset 10m)
          ) > 0
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.function }} was stopped at its max_hold"
          description: A body held its lock for as long as it may, and was stopped. It hangs, or its work has grown.

      # At once: a lock of the usual ttl is lost about 20 s after its renewals began to fail.
      - alert: DistlockRenewalsFailing
        expr: |
          sum by (job, function) (
              (increase(distlock_renewals_total{result="failed"}[1m]) > 0)
            or
              (distlock_renewals_total{result="failed"} unless distlock_renewals_total offset 1m)
          )
            / sum by (job, function) (
              (increase(distlock_renewals_total[1m]) > 0) or (distlock_renewals_total unless distlock_renewals_total offset 1m)
          )
            > 0.5
        labels:
          severity: page
        annotations:
          summary: "{{ $value | humanizePercentage }} of the renewals of {{ $labels.function }} fail"
          description: Leases are running out. Locks are lost when the time to live has passed since the last renewal.

      - alert: DistlockRenewalsLate
        expr: |
          histogram_quantile(0.99, sum by (job, function, le) (rate(distlock_renewal_lateness_seconds_bucket[5m]))) > 1
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "Renewals of {{ $labels.function }} come {{ $value | humanizeDuration }} late"
          description: >-
            The process or the server is overloaded, or the process is being suspended. A renewal is due after a third of the
            time to live, so that two thirds are left for what delays it.

      - alert: DistlockAcquiresFailing
        expr: |
          sum by (job, function) (
              (increase(distlock_acquires_total{result!~"acquired|nested|replayed|busy|cancelled|shutting_down"}[2m]) > 0)
            or
              (distlock_acquires_total{result!~"acquired|nested|replayed|busy|cancelled|shutting_down"} unless distlock_acquires_total offset 2m)
          )
            / sum by (job, function) (
              (increase(distlock_acquires_total[2m]) > 0) or (distlock_acquires_total unless distlock_acquires_total offset 2m)
          )
            > 0.05
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls of {{ $labels.function }} fail to get a lock"
          description: >-
            Not since somebody else holds it, but for an error: mostly the server does not answer, or refuses. These bodies do
            not run.

      - alert: DistlockAcquiresBusy
        expr: |
          sum by (job, function) (
              (increase(distlock_acquires_total{result="busy"}[5m]) > 0)
            or
              (distlock_acquires_total{result="busy"} unless distlock_acquires_total offset 5m)
            or
              # Calls with `wait = "0s"` expect a busy lock, so they are subtracted.
              -((increase(distlock_acquires_skipped_total[5m]) > 0)
                or (distlock_acquires_skipped_total unless distlock_acquires_skipped_total offset 5m))
          )
            / sum by (job, function) (
              (increase(distlock_acquires_total[5m]) > 0) or (distlock_acquires_total unless distlock_acquires_total offset 5m)
          )
            > 0.5
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls of {{ $labels.function }} find the lock held"
          description: Something holds a lock for long, or many want the same key. See who holds it in the log, by its key.

      - alert: DistlockLeftToExpire
        expr: |
          sum by (job, function) (
              (increase(distlock_reclaims_total{result="left_to_expire"}[10m]) > 0)
            or
              (distlock_reclaims_total{result="left_to_expire"} unless distlock_reclaims_total offset 10m)
          ) > 0
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.function }} could not free a lock"
          description: >-
            It is left to expire, and whoever wants that key waits for the rest of the time to live. The server did not answer for
            long, or the process was ended before it did.

      # A job needs its alerts most when no replica has it any more, but then its gauges are gone or NaN. So these two rules record
      # the gauges, and repeat their own last sample while no replica reports one. That holds for a job of any period. The range
      # only has to outlast an outage of Prometheus.
      #
      # A job that was deleted or renamed looks like one that was lost by mistake. So a job without a replica is dropped when it has
      # been overdue for two days. An overdue time of 0, which `LockManager::forget` reports, drops it at once.
      #
      # A managed platform may add labels to what a rule records. `max by` removes them, so that both sides of `or` match.
      - record: job_key:distlock_job_overdue_timestamp_seconds:last
        expr: |
          max by (job, key) (distlock_job_overdue_timestamp_seconds >= 0)
            or max by (job, key) (last_over_time(job_key:distlock_job_overdue_timestamp_seconds:last[6h]) > 0)
              > time() - 2 * 86400

      # In this order: a failure without a later success, 0 for a job that is reported without one, and the last sample of a
      # job that the rule above still keeps.
      - record: job_key:distlock_job_failure_timestamp_seconds:last
        expr: |
          (
            max by (job, key) (distlock_job_failure_timestamp_seconds > 0)
              unless max by (job, key) (distlock_job_failure_timestamp_seconds)
                <= max by (job, key) (distlock_job_last_success_timestamp_seconds)
          )
            or 0 * max by (job, key) (distlock_job_overdue_timestamp_seconds >= 0)
            or (
              max by (job, key) (last_over_time(job_key:distlock_job_failure_timestamp_seconds:last[6h]) > 0)
                and on (job, key) job_key:distlock_job_overdue_timestamp_seconds:last
            )

      - alert: DistlockJobFailed
        expr: job_key:distlock_job_failure_timestamp_seconds:last > 0
        labels:
          severity: ticket
        annotations:
          summary: "The last run of {{ $labels.key }} has failed"
          description: It gets no further attempt. The log has the due time and the error.

      - alert: DistlockJobOverdue
        expr: time() > (job_key:distlock_job_overdue_timestamp_seconds:last > 0)
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.key }} has stopped running"
          description: A due time has passed without a success.

      # This ends with the replica, because its run ends, too. `DistlockJobOverdue` goes on.
      - alert: DistlockJobHangs
        expr: time() > max by (job, key, instance) (distlock_job_overrun_timestamp_seconds > 0)
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "A run of {{ $labels.key }} hangs on {{ $labels.instance }}"
          description: It has been running for longer than a period, and holds up later runs.
