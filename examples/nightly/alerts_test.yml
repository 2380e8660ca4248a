# `promtool test rules alerts_test.yml`
rule_files:
  - alerts.yml
evaluation_interval: 15m

tests:
  - name: a night without a success is noticed, whatever the runs say
    interval: 5m
    input_series:
      # Time begins at 0 here, and so does the last success.
      - series: bkctl_backup_last_success_data_timestamp_seconds{instance="kv1"}
        values: "0+0x576"
      - series: bkctl_backup_last_success_timestamp_seconds{instance="kv1"}
        values: "0+0x576"
      - series: bkctl_backup_last_run_status{instance="kv1"}
        values: "1+0x576"
    alert_rule_test:
      - alertname: BackupTooOld
        eval_time: 36h
        exp_alerts: []
      - alertname: BackupTooOld
        eval_time: 37h
        exp_alerts:
          - exp_labels:
              severity: page
              instance: kv1
            exp_annotations:
              summary: "The newest backup on kv1 is 1d 13h 0m 0s old"
              description: "A restore would lose all changes since then. Check bkctl's log and run bkctl list."
      - alertname: BackupMetricsMissing
        eval_time: 37h
        exp_alerts: []

  - name: a run that failed is told once it stays so, and a locked repository is not
    interval: 5m
    input_series:
      - series: bkctl_backup_last_run_status{instance="kv1"}
        values: "1+0x5 0+0x30"
      - series: bkctl_backup_last_run_exit_code{instance="kv1"}
        values: "0+0x5 3+0x30"
      - series: bkctl_backup_last_run_status{instance="kv2"}
        values: "0+0x36"
      - series: bkctl_backup_last_run_exit_code{instance="kv2"}
        values: "6+0x36"
    alert_rule_test:
      - alertname: BackupFailed
        eval_time: 25m
        exp_alerts: []
      - alertname: BackupFailed
        eval_time: 1h
        exp_alerts:
          - exp_labels:
              severity: ticket
              instance: kv1
            exp_annotations:
              summary: "The last backup on kv1 was not published"
              description: "bkctl_backup_error_counter counts the errors by kind, and report.json lists each failed range."
      - alertname: BackupMetricsMissing
        eval_time: 2h
        exp_alerts:
          - exp_labels:
              severity: page
            exp_annotations:
              summary: "The bkctl backup metrics are missing"
              description: "The metrics file is gone, or node_exporter's textfile collector does not read it."

  - name: errors are counted over runs
    interval: 1h
    input_series:
      - series: bkctl_backup_error_counter{instance="kv1", error="corruption"}
        values: "0+0x23 1+0x24"
      - series: bkctl_backup_error_counter{instance="kv1", error="key_is_locked"}
        values: "4+0x48"
      - series: bkctl_backup_storage_requests_total{instance="kv1", operation="save_file"}
        values: "0+0x23 100+0x24"
      - series: bkctl_backup_storage_retries_total{instance="kv1", operation="save_file"}
        values: "0+0x23 30+0x24"
      - series: bkctl_backup_last_run_duration_seconds{instance="kv1"}
        values: "3600+0x23 15000+0x24"
    alert_rule_test:
      - alertname: BackupStoreDamaged
        eval_time: 20h
        exp_alerts: []
      - alertname: BackupStoreDamaged
        eval_time: 30h
        exp_alerts:
          - exp_labels:
              severity: page
              instance: kv1
              error: corruption
            exp_annotations:
              summary: "A backup on kv1 found corrupt data in the store"
              description: "The report names the corrupt file. Keep the existing backups until you know the cause."
      - alertname: BackupBlockedByLocks
        eval_time: 30h
        exp_alerts: []
      - alertname: BackupSlow
        eval_time: 30h
        exp_alerts:
          - exp_labels:
              severity: ticket
              instance: kv1
            exp_annotations:
              summary: "The last backup on kv1 took 4h 10m 0s"
              description: "bkctl_backup_range_duration_seconds shows which phase is slow."
      - alertname: BackupStorageFlaky
        eval_time: 30h
        exp_alerts:
          - exp_labels:
              severity: ticket
              instance: kv1
            exp_annotations:
              summary: "More than 5% of the storage requests from kv1 are retried"
              description: "Backups still succeed. Check the storage service before they start to fail."

  - name: damage in a backup is told until it is whole again, and weeks without a look at it are, too
    interval: 5m
    input_series:
      # Time begins at 0 here, and so does the last success.
      - series: bkctl_verify_last_run_exit_code{instance="kv1"}
        values: "0+0x119 5+0x119 0+0x3000"
      - series: bkctl_verify_last_success_timestamp_seconds{instance="kv1"}
        values: "0+0x3000"
      - series: bkctl_prune_last_run_status{instance="kv1"}
        values: "1+0x1199 0+0x1800"
      - series: bkctl_status_last_run_status{instance="kv1"}
        values: "1+0x119 0+0x119"
    alert_rule_test:
      - alertname: BackupNotRestorable
        eval_time: 5h
        exp_alerts: []
      - alertname: BackupNotRestorable
        eval_time: 12h
        exp_alerts:
          - exp_labels:
              severity: page
              instance: kv1
            exp_annotations:
              summary: "The backups of kv1 are damaged or too old"
              description: "Run bkctl status, which names the cause and the next step."
      - alertname: BackupDamaged
        eval_time: 5h
        exp_alerts: []
      - alertname: BackupDamaged
        eval_time: 12h
        exp_alerts:
          - exp_labels:
              severity: page
              instance: kv1
            exp_annotations:
              summary: "A backup that kv1 verified is corrupt"
              description: "Take a full backup now to start a new backup chain. Check the log of bkctl verify."
      - alertname: BackupDamaged
        eval_time: 24h
        exp_alerts: []
      - alertname: BackupNotVerified
        eval_time: 240h
        exp_alerts: []
      - alertname: BackupNotVerified
        eval_time: 242h
        exp_alerts:
          - exp_labels:
              severity: ticket
              instance: kv1
            exp_annotations:
              summary: "No backup of kv1 has passed verification for 10d 2h 0m 0s"
              description: "Check that the weekly bkctl verify runs and succeeds."
      - alertname: BackupsNotPruned
        eval_time: 150h
        exp_alerts: []
      - alertname: BackupsNotPruned
        eval_time: 175h
        exp_alerts:
          - exp_labels:
              severity: ticket
              instance: kv1
            exp_annotations:
              summary: "Old backups of kv1 are not removed"
              description: "The storage will fill up. Check the log of bkctl prune."

  - name: warnings of a successful run are reported until a run has none
    interval: 1h
    input_series:
      - series: bkctl_backup_last_run_warnings{instance="kv1"}
        values: "0 2+0x2 0+0x2"
      - series: bkctl_backup_last_run_status{instance="kv1"}
        values: "1+0x6"
      # BackupFailed covers this one.
      - series: bkctl_backup_last_run_warnings{instance="kv2"}
        values: "1+0x6"
      - series: bkctl_backup_last_run_status{instance="kv2"}
        values: "0+0x6"
      - series: bkctl_prune_last_run_warnings{instance="kv1"}
        values: "0 1+0x5"
      - series: bkctl_verify_last_run_warnings{instance="kv1"}
        values: "0 1+0x5"
    alert_rule_test:
      - alertname: BackupWarnings
        eval_time: 0h
        exp_alerts: []
      - alertname: BackupWarnings
        eval_time: 2h
        exp_alerts:
          - exp_labels:
              severity: ticket
              instance: kv1
            exp_annotations:
              summary: "The last backup on kv1 succeeded with warnings"
              description: "A host or PD may be down, a store corrupt, or GC not held back. Check bkctl's log."
      - alertname: BackupWarnings
        eval_time: 5h
        exp_alerts: []
      - alertname: BackupMaintenanceWarnings
        eval_time: 0h
        exp_alerts: []
      - alertname: BackupMaintenanceWarnings
        eval_time: 2h
        exp_alerts:
          - exp_labels:
              severity: ticket
              instance: kv1
            exp_annotations:
              summary: "The last prune or verify on kv1 had warnings"
              description: "The repository may have a corrupt backup, or one that cannot be removed. Check bkctl's log."

  - name: findings in valid files are not called corruption
    interval: 1h
    input_series:
      - series: bkctl_verify_last_run_exit_code{instance="kv1"}
        values: "0 5"
      - series: bkctl_verify_last_run_findings{instance="kv1", kind="files"}
        values: "0 0"
      - series: bkctl_verify_last_run_findings{instance="kv1", kind="indexes"}
        values: "0 2"
    alert_rule_test:
      - alertname: DataInconsistent
        eval_time: 0h
        exp_alerts: []
      - alertname: BackupDamaged
        eval_time: 1h
        exp_alerts: []
      - alertname: DataInconsistent
        eval_time: 1h
        exp_alerts:
          - exp_labels:
              severity: page
              instance: kv1
              kind: indexes
            exp_annotations:
              summary: "A check on kv1 has findings of the kind indexes"
              description: "The output of bkctl doctor or bkctl verify ends with what to do. See docs/verify.md."
