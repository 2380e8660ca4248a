# Prometheus alert rules for the file that `--metrics-file` writes; see docs/metrics.md.
# Test them with `promtool test rules alerts_test.yml`.
groups:
  - name: bkctl
    rules:
      - alert: BackupTooOld
        # The essential alert: it also fires if no backup was started at all.
        expr: time() - bkctl_backup_last_success_data_timestamp_seconds > 36 * 3600
        for: 15m
        labels:
          severity: page
        annotations:
          summary: "The newest backup on {{ $labels.instance }} is {{ $value | humanizeDuration }} old"
          description: "A restore would lose that much. See the log of bkctl, and bkctl list."

      - alert: BackupMetricsMissing
        expr: absent(bkctl_backup_last_success_timestamp_seconds)
        for: 1h
        labels:
          severity: page
        annotations:
          summary: "No backup tells of itself"
          description: "The metrics file is gone, or node_exporter's textfile collector does not read it."

      - alert: BackupFailed
        # Exit code 6 means that another run holds the repository lock.
        expr: bkctl_backup_last_run_status == 0 and bkctl_backup_last_run_exit_code != 6
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The last backup on {{ $labels.instance }} was not published"
          description: "bkctl_backup_error_counter has the kinds of error, report.json each range's."

      - alert: BackupStoreDamaged
        expr: increase(bkctl_backup_error_counter{error="corruption"}[1d]) > 0
        labels:
          severity: page
        annotations:
          summary: "A backup on {{ $labels.instance }} met damage in the store"
          description: "The report names the file. Keep the backups there are until it is understood."

      - alert: BackupBlockedByLocks
        expr: increase(bkctl_backup_error_counter{error="key_is_locked"}[3d]) > 0
        labels:
          severity: ticket
        annotations:
          summary: "Locks keep backups on {{ $labels.instance }} from being published"
          description: "Take an earlier --end-ts, a longer --wait-locks, or --resolve-locks with --pd."

      - alert: BackupSlow
        expr: bkctl_backup_last_run_duration_seconds > 4 * 3600
        labels:
          severity: ticket
        annotations:
          summary: "The last backup on {{ $labels.instance }} took {{ $value | humanizeDuration }}"
          description: "bkctl_backup_range_duration_seconds says which phase takes the time."

      - alert: BackupStorageFlaky
        expr: >-
          sum by (instance) (increase(bkctl_backup_storage_retries_total[1d]))
          > 0.05 * sum by (instance) (increase(bkctl_backup_storage_requests_total[1d]))
        labels:
          severity: ticket
        annotations:
          summary: "More than one in twenty calls of the storage from {{ $labels.instance }} is tried again"
          description: "It still works. Look at the storage's status before it no longer does."

      - alert: BackupDamaged
        # Exit code 5 means corruption. The alert lasts until a later verification succeeds.
        expr: bkctl_verify_last_run_exit_code == 5
        labels:
          severity: page
        annotations:
          summary: "A backup that {{ $labels.instance }} verified is damaged"
          description: "The next full backup mends the chain: take it now. See the log of bkctl verify."

      - alert: BackupNotVerified
        expr: time() - bkctl_verify_last_success_timestamp_seconds > 10 * 86400
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "No backup of {{ $labels.instance }} was found whole for {{ $value | humanizeDuration }}"
          description: "See whether the weekly bkctl verify runs, and how it ends."

      - alert: BackupsNotPruned
        expr: bkctl_prune_last_run_status == 0
        for: 3d
        labels:
          severity: ticket
        annotations:
          summary: "Old backups of {{ $labels.instance }} are not removed"
          description: "The storage fills up. See the log of bkctl prune."
