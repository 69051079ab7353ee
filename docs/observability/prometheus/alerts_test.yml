# promtool test rules docs/observability/prometheus/alerts_test.yml
rule_files:
  - alerts.yml

evaluation_interval: 15s

tests:
  - name: nothing is said while all is well
    interval: 1m
    input_series:
      - series: distlock_acquires_total{job="shop", function="pay", kind="exclusive", result="acquired"}
        values: 0+60x30
      - series: distlock_acquires_total{job="shop", function="pay", kind="exclusive", result="busy"}
        values: 0+20x30
      - series: distlock_renewals_total{job="shop", function="pay", kind="exclusive", result="extended"}
        values: 0+60x30
      - series: distlock_losses_total{job="shop", function="pay", kind="exclusive", reason="shutdown"}
        values: 0+1x30
      - series: distlock_reclaims_total{job="shop", function="pay", kind="exclusive", result="freed"}
        values: 0+1x30
    alert_rule_test:
      - { eval_time: 20m, alertname: DistlockLockLost }
      - { eval_time: 20m, alertname: DistlockHeldTooLong }
      - { eval_time: 20m, alertname: DistlockRenewalsFailing }
      - { eval_time: 20m, alertname: DistlockRenewalsLate }
      - { eval_time: 20m, alertname: DistlockAcquiresFailing }
      - { eval_time: 20m, alertname: DistlockAcquiresBusy }
      - { eval_time: 20m, alertname: DistlockLeftToExpire }

  - name: the first loss of a process is told, and for ten minutes
    interval: 1m
    input_series:
      - series: distlock_losses_total{job="shop", function="pay", kind="exclusive", reason="expired"}
        values: _x5 1x30
    alert_rule_test:
      - { eval_time: 4m, alertname: DistlockLockLost }
      - eval_time: 5m
        alertname: DistlockLockLost
        exp_alerts:
          - exp_labels: { severity: page, job: shop, function: pay, reason: expired }
            exp_annotations: &lost
              summary: pay lost a lock (expired)
              description: >-
                A body was stopped in the middle, and another caller may have begun before it had ended. `gone`: the server forgot
                the lock, after a restart, an eviction or a failover, or somebody deleted it. `expired`: no renewal came through in
                time, since the server did not answer or the process stood still. What the body had begun needs a look.
      - eval_time: 14m
        alertname: DistlockLockLost
        exp_alerts:
          - exp_labels: { severity: page, job: shop, function: pay, reason: expired }
            exp_annotations: *lost
      - { eval_time: 16m, alertname: DistlockLockLost }

  - name: a further loss is told as the first one is
    interval: 1m
    input_series:
      - series: distlock_losses_total{job="shop", function="pay", kind="exclusive", reason="expired"}
        values: 1x20 2x20
    alert_rule_test:
      - { eval_time: 20m, alertname: DistlockLockLost }
      - eval_time: 22m
        alertname: DistlockLockLost
        exp_alerts:
          - exp_labels: { severity: page, job: shop, function: pay, reason: expired }
            exp_annotations: *lost

  - name: a body that hangs is a ticket
    interval: 1m
    input_series:
      - series: distlock_losses_total{job="shop", function="pay", kind="exclusive", reason="held_too_long"}
        values: 0 0 1 1 1
    alert_rule_test:
      - { eval_time: 3m, alertname: DistlockLockLost }
      - eval_time: 3m
        alertname: DistlockHeldTooLong
        exp_alerts:
          - exp_labels: { severity: ticket, job: shop, function: pay }
            exp_annotations:
              summary: pay was stopped at its max_hold
              description: A body held its lock for as long as it may, and was stopped. It hangs, or its work has grown.

  - name: renewals and acquires that fail, as when the server is out of reach
    interval: 1m
    input_series:
      - series: distlock_renewals_total{job="shop", function="pay", kind="exclusive", result="extended"}
        values: 0+60x10
      - series: distlock_renewals_total{job="shop", function="pay", kind="exclusive", result="failed"}
        values: 0+180x10
      - series: distlock_acquires_total{job="shop", function="pay", kind="exclusive", result="acquired"}
        values: 0+60x10
      - series: distlock_acquires_total{job="shop", function="pay", kind="exclusive", result="store"}
        values: 0+20x10
    alert_rule_test:
      - eval_time: 5m
        alertname: DistlockRenewalsFailing
        exp_alerts:
          - exp_labels: { severity: page, job: shop, function: pay }
            exp_annotations:
              summary: 75% of the renewals of pay fail
              description: Leases are running out. Locks are lost when the time to live has passed since the last renewal.
      - eval_time: 5m
        alertname: DistlockAcquiresFailing
        exp_alerts:
          - exp_labels: { severity: page, job: shop, function: pay }
            exp_annotations:
              summary: 25% of the calls of pay fail to get a lock
              description: >-
                Not since somebody else holds it, but for an error: mostly the server does not answer, or refuses. These bodies do
                not run.

  - name: an outage is told before locks of the usual ttl are lost to it
    interval: 15s
    input_series:
      - series: distlock_renewals_total{job="shop", function="pay", kind="exclusive", result="extended"}
        values: 0+2x40 80x20
      - series: distlock_renewals_total{job="shop", function="pay", kind="exclusive", result="failed"}
        values: _x41 20 40 40x20
    alert_rule_test:
      - { eval_time: 10m, alertname: DistlockRenewalsFailing }
      - eval_time: 10m15s
        alertname: DistlockRenewalsFailing
        exp_alerts:
          - exp_labels: { severity: page, job: shop, function: pay }
            exp_annotations:
              summary: 76.92% of the renewals of pay fail
              description: Leases are running out. Locks are lost when the time to live has passed since the last renewal.

  - name: processes whose first and only calls fail
    interval: 15s
    input_series:
      - series: distlock_acquires_total{job="shop", instance="a", function="nightly", kind="exclusive", result="store"}
        values: _x8 1x40
      - series: distlock_acquires_total{job="shop", instance="b", function="nightly", kind="exclusive", result="store"}
        values: _x8 1x40
    alert_rule_test:
      - eval_time: 3m30s
        alertname: DistlockAcquiresFailing
        exp_alerts:
          - exp_labels: { severity: page, job: shop, function: nightly }
            exp_annotations:
              summary: 100% of the calls of nightly fail to get a lock
              description: >-
                Not since somebody else holds it, but for an error: mostly the server does not answer, or refuses. These bodies do
                not run.
      - { eval_time: 6m, alertname: DistlockAcquiresFailing }

  - name: a lock that is mostly held
    interval: 1m
    input_series:
      - series: distlock_acquires_total{job="shop", function="pay", kind="exclusive", result="acquired"}
        values: 0+20x30
      - series: distlock_acquires_total{job="shop", function="pay", kind="exclusive", result="busy"}
        values: 0+60x30
      # This function skips its work on purpose, and raises no alert.
      - series: distlock_acquires_total{job="shop", function="refresh", kind="exclusive", result="busy"}
        values: 0+60x30
      - series: distlock_acquires_skipped_total{job="shop", function="refresh", kind="exclusive"}
        values: 0+60x30
    alert_rule_test:
      - { eval_time: 8m, alertname: DistlockAcquiresBusy }
      - eval_time: 20m
        alertname: DistlockAcquiresBusy
        exp_alerts:
          - exp_labels: { severity: ticket, job: shop, function: pay }
            exp_annotations:
              summary: 75% of the calls of pay find the lock held
              description: Something holds a lock for long, or many want the same key. See who holds it in the log, by its key.

  - name: renewals that come late
    interval: 1m
    input_series:
      - series: distlock_renewal_lateness_seconds_bucket{job="shop", function="pay", kind="exclusive", le="1"}
        values: 0+50x20
      - series: distlock_renewal_lateness_seconds_bucket{job="shop", function="pay", kind="exclusive", le="3"}
        values: 0+100x20
      - series: distlock_renewal_lateness_seconds_bucket{job="shop", function="pay", kind="exclusive", le="+Inf"}
        values: 0+100x20
    alert_rule_test:
      - eval_time: 15m
        alertname: DistlockRenewalsLate
        exp_alerts:
          - exp_labels: { severity: ticket, job: shop, function: pay }
            exp_annotations:
              summary: Renewals of pay come 2.96s late
              description: >-
                The process or the server is overloaded, or the process is being suspended. A renewal is due after a third of the
                time to live, so that two thirds are left for what delays it.

  - name: a lock that could not be freed
    interval: 1m
    input_series:
      - series: distlock_reclaims_total{job="shop", function="pay", kind="exclusive", result="left_to_expire"}
        values: _x5 1x30
    alert_rule_test:
      - eval_time: 6m
        alertname: DistlockLeftToExpire
        exp_alerts:
          - exp_labels: { severity: ticket, job: shop, function: pay }
            exp_annotations:
              summary: pay could not free a lock
              description: >-
                It is left to expire, and whoever wants that key waits for the rest of the time to live. The server did not answer for
                long, or the process was ended before it did.

  - name: an unsaved result fires for ten minutes
    interval: 1m
    input_series:
      - series: distlock_results_unsaved_total{job="shop", function="pay", kind="exclusive"}
        values: _x5 1x30
    alert_rule_test:
      - { eval_time: 20m, alertname: DistlockResultUnsaved }
      - eval_time: 5m
        alertname: DistlockResultUnsaved
        exp_alerts:
          - exp_labels: { severity: page, job: shop, function: pay }
            exp_annotations:
              summary: pay couldn't save a result
              description: Retries get an error, or repeat the work. The log has the key and the cause.

  - name: the first refusal of a key in doubt fires for ten minutes, and so does a later one
    interval: 1m
    input_series:
      - series: distlock_doubts_total{job="shop", function="pay", kind="exclusive", result="refused"}
        values: _x5 1x19 2x10
    alert_rule_test:
      - { eval_time: 20m, alertname: DistlockKeyInDoubt }
      - eval_time: 5m
        alertname: DistlockKeyInDoubt
        exp_alerts: &in_doubt
          - exp_labels: { severity: page, job: shop, function: pay }
            exp_annotations:
              summary: pay didn't run, because its key is in doubt
              description: >-
                An earlier call has ended without a result, so its work may be done. The log has the key. Find out what happened, and then
                `resolve` the key or `forget --in-doubt`. See docs/reference/troubleshooting.md#a-key-is-in-doubt.
      - { eval_time: 27m, alertname: DistlockKeyInDoubt, exp_alerts: *in_doubt }

  - name: doubts that `recover` handles don't fire
    interval: 1m
    input_series:
      - series: distlock_doubts_total{job="shop", function="pay", kind="exclusive", result="left"}
        values: _x5 1+1x30
      - series: distlock_doubts_total{job="shop", function="pay", kind="exclusive", result="settling"}
        values: _x5 1+1x30
      - series: distlock_doubts_total{job="shop", function="pay", kind="exclusive", result="recovered"}
        values: _x5 1+1x30
      - series: distlock_doubts_total{job="shop", function="pay", kind="exclusive", result="reran"}
        values: _x5 1+1x30
    alert_rule_test:
      - { eval_time: 6m, alertname: DistlockKeyInDoubt }
      - { eval_time: 20m, alertname: DistlockKeyInDoubt }

  - name: a job fails, and is overdue once no replica knows of a success
    interval: 1m
    input_series:
      - series: distlock_job_failure_timestamp_seconds{job="shop", key="report", instance="a"}
        values: 0x4 300x30
      - series: distlock_job_last_success_timestamp_seconds{job="shop", key="report", instance="b"}
        values: 60x14 900x15
      - series: distlock_job_overdue_timestamp_seconds{job="shop", key="report", instance="a"}
        values: 60x30
      - series: distlock_job_overdue_timestamp_seconds{job="shop", key="report", instance="b"}
        values: 900x30
    alert_rule_test:
      - { eval_time: 20m, alertname: DistlockJobFailed }
      - eval_time: 6m
        alertname: DistlockJobFailed
        exp_alerts:
          - exp_labels: { severity: ticket, job: shop, key: report }
            exp_annotations:
              summary: The last run of report has failed
              description: It gets no further attempt. The log has the due time and the error.
      - { eval_time: 14m, alertname: DistlockJobOverdue }
      - eval_time: 25m
        alertname: DistlockJobOverdue
        exp_alerts:
          - exp_labels: { severity: page, job: shop, key: report }
            exp_annotations:
              summary: report has stopped running
              description: A due time has passed without a success.

  - name: a run outlasts its next due time, and then ends
    interval: 1m
    input_series:
      - series: distlock_job_overrun_timestamp_seconds{job="shop", key="report", instance="a"}
        values: 0x4 600x15 0x10
      - series: distlock_job_overrun_timestamp_seconds{job="shop", key="report", instance="b"}
        values: 0x30
    alert_rule_test:
      - { eval_time: 9m, alertname: DistlockJobHangs }
      - eval_time: 18m
        alertname: DistlockJobHangs
        exp_alerts:
          - exp_labels: { severity: page, job: shop, key: report, instance: a }
            exp_annotations:
              summary: A run of report hangs on a
              description: It has been running for longer than a period, and holds up later runs.
      - { eval_time: 25m, alertname: DistlockJobHangs }

  - name: the alerts of a job hold when its last replica goes or stops the job
    interval: 1m
    input_series:
      - series: distlock_job_overdue_timestamp_seconds{job="shop", key="gone", instance="a"}
        values: 60x10 stale
      - series: distlock_job_failure_timestamp_seconds{job="shop", key="gone", instance="a"}
        values: 30x10 stale
      - series: distlock_job_overdue_timestamp_seconds{job="shop", key="stopped", instance="a"}
        values: 60x10 NaN+0x30
      - series: distlock_job_failure_timestamp_seconds{job="shop", key="stopped", instance="a"}
        values: 30x10 0x30
    promql_expr_test:
      # Each has fired at all 80 evaluations.
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[20m]) >= 80)
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="DistlockJobFailed"}', value: 2 }
          - { labels: '{alertname="DistlockJobOverdue"}', value: 2 }

  - name: a new replica with a success ends the alerts that have outlasted the old one
    interval: 1m
    input_series:
      - series: distlock_job_overdue_timestamp_seconds{job="shop", key="report", instance="a"}
        values: 60x10 stale
      - series: distlock_job_failure_timestamp_seconds{job="shop", key="report", instance="a"}
        values: 30x10 stale
      - series: distlock_job_overdue_timestamp_seconds{job="shop", key="report", instance="b"}
        values: _x20 3600x5 stale
      - series: distlock_job_failure_timestamp_seconds{job="shop", key="report", instance="b"}
        values: _x20 0x5 stale
    promql_expr_test:
      - { eval_time: 19m, expr: count(ALERTS), exp_samples: [{ labels: "{}", value: 2 }] }
      - { eval_time: 21m, expr: ALERTS }
      - { eval_time: 40m, expr: ALERTS }

  - name: an overdue time that gets earlier counts at once, as after a resumption
    interval: 1m
    input_series:
      - series: distlock_job_overdue_timestamp_seconds{job="shop", key="report", instance="a"}
        values: 86400x5 600x5 stale
    promql_expr_test:
      - { eval_time: 20m, expr: 'count(ALERTS{alertstate="firing"})', exp_samples: [{ labels: "{}", value: 1 }] }

  - name: an overdue time of 0 ends the alerts of a removed job for good, unless a replica still has the job
    interval: 1m
    input_series:
      - series: distlock_job_overdue_timestamp_seconds{job="shop", key="removed", instance="a"}
        values: 60x10 stale
      - series: distlock_job_failure_timestamp_seconds{job="shop", key="removed", instance="a"}
        values: 30x10 stale
      - series: distlock_job_overdue_timestamp_seconds{job="shop", key="removed"}
        values: _x20 0 stale
      - series: distlock_job_overdue_timestamp_seconds{job="shop", key="kept", instance="a"}
        values: 60x40
      - series: distlock_job_overdue_timestamp_seconds{job="shop", key="kept"}
        values: 0x40
    promql_expr_test:
      - { eval_time: 19m, expr: 'count(ALERTS{key="removed"})', exp_samples: [{ labels: "{}", value: 2 }] }
      - { eval_time: 40m, expr: count by (key) (ALERTS), exp_samples: [{ labels: '{key="kept"}', value: 1 }] }
      - { eval_time: 40m, expr: 'job_key:distlock_job_overdue_timestamp_seconds:last{key="removed"}' }
