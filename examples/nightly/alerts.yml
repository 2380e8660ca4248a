# Prometheus alerting rules for the metrics that `--metrics-file` writes; docs/operations.md describes
# each metric. To test the rules, run `promtool test rules alerts_test.yml`.
groups:
  - name: bkctl
    rules:
      - alert: BackupTooOld
        # This alert fires even if no backup was started at all.
        expr: time() - bkctl_backup_last_success_data_timestamp_seconds > 36 * 3600
        for: 15m
        labels:
          severity: page
        annotations:
          summary: "The newest backup on {{ $labels.instance }} is {{ $value | humanizeDuration }} old"
          description: "A restore would lose all changes since then. Check bkctl's log and run bkctl list."

      - alert: BackupMetricsMissing
        expr: absent(bkctl_backup_last_success_timestamp_seconds)
        for: 1h
        labels:
          severity: page
        annotations:
          summary: "The bkctl backup metrics are missing"
          description: "The metrics file is gone, or node_exporter's textfile collector does not read it."

      - alert: BackupFailed
        # Exit code 6 means that another run has locked the repository.
        expr: bkctl_backup_last_run_status == 0 and bkctl_backup_last_run_exit_code != 6
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The last backup on {{ $labels.instance }} was not published"
          description: "bkctl_backup_error_counter counts the errors by kind, and report.json lists each failed range."

      - alert: BackupWarnings
        # These are the warnings that --warnings-only prints. The alert fires until a run has none.
        expr: bkctl_backup_last_run_warnings > 0 and bkctl_backup_last_run_status == 1
        labels:
          severity: ticket
        annotations:
          summary: "The last backup on {{ $labels.instance }} succeeded with warnings"
          description: "A host or PD may be down, a store corrupt, or GC not held back. Check bkctl's log."

      - alert: BackupMaintenanceWarnings
        expr: bkctl_prune_last_run_warnings > 0 or bkctl_verify_last_run_warnings > 0
        labels:
          severity: ticket
        annotations:
          summary: "The last prune or verify on {{ $labels.instance }} had warnings"
          description: "The repository may have a corrupt backup, or one that cannot be removed. Check bkctl's log."

      - alert: BackupStoreDamaged
        expr: increase(bkctl_backup_error_counter{error="corruption"}[1d]) > 0
        labels:
          severity: page
        annotations:
          summary: "A backup on {{ $labels.instance }} found corrupt data in the store"
          description: "The report names the corrupt file. Keep the existing backups until you know the cause."

      - alert: BackupBlockedByLocks
        expr: increase(bkctl_backup_error_counter{error="key_is_locked"}[3d]) > 0
        labels:
          severity: ticket
        annotations:
          summary: "Transaction locks are blocking backups on {{ $labels.instance }}"
          description: "Use an earlier --end-ts, a longer --wait-locks, or --resolve-locks with --pd."

      - alert: BackupSlow
        expr: bkctl_backup_last_run_duration_seconds > 4 * 3600
        labels:
          severity: ticket
        annotations:
          summary: "The last backup on {{ $labels.instance }} took {{ $value | humanizeDuration }}"
          description: "bkctl_backup_range_duration_seconds shows which phase is slow."

      - alert: BackupStorageFlaky
        expr: >-
          sum by (instance) (increase(bkctl_backup_storage_retries_total[1d]))
          > 0.05 * sum by (instance) (increase(bkctl_backup_storage_requests_total[1d]))
        labels:
          severity: ticket
        annotations:
          summary: "More than 5% of the storage requests from {{ $labels.instance }} are retried"
          description: "Backups still succeed. Check the storage service before they start to fail."

      - alert: BackupDamaged
        # Exit code 5. The alert fires until a later verification succeeds.
        # DataInconsistent covers the findings in valid files.
        expr: >-
          bkctl_verify_last_run_exit_code == 5
          unless ignoring (kind) bkctl_verify_last_run_findings{kind="files"} == 0
        labels:
          severity: page
        annotations:
          summary: "A backup that {{ $labels.instance }} verified is corrupt"
          description: "Take a full backup now to start a new backup chain. Check the log of bkctl verify."

      - alert: DataInconsistent
        expr: bkctl_doctor_last_run_findings > 0 or bkctl_verify_last_run_findings{kind!="files"} > 0
        labels:
          severity: page
        annotations:
          summary: "A check on {{ $labels.instance }} has findings of the kind {{ $labels.kind }}"
          description: "The output of bkctl doctor or bkctl verify ends with what to do. See docs/verify.md."

      - alert: BackupNotRestorable
        expr: bkctl_status_last_run_status == 0
        labels:
          severity: page
        annotations:
          summary: "The backups of {{ $labels.instance }} are damaged or too old"
          description: "Run bkctl status, which names the cause and the next step."

      - alert: BackupNotVerified
        expr: time() - bkctl_verify_last_success_timestamp_seconds > 10 * 86400
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "No backup of {{ $labels.instance }} has passed verification for {{ $value | humanizeDuration }}"
          description: "Check that the weekly bkctl verify runs and succeeds."

      - alert: BackupsNotPruned
        expr: bkctl_prune_last_run_status == 0
        for: 3d
        labels:
          severity: ticket
        annotations:
          summary: "Old backups of {{ $labels.instance }} are not removed"
          description: "The storage will fill up. Check the log of bkctl prune."
