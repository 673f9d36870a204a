# For `promtool test rules`. The clock begins at 0, and each series has one value every 5 minutes.
rule_files: [../../../deploy/alerts.yml]
evaluation_interval: 5m
tests:
  - name: a backup after 10 hours counts for 26 hours, although its replica restarts
    interval: 5m
    input_series:
      - {series: 'epaxos_backup_timestamp_seconds{job="epaxos",instance="ca"}', values: 0x120 36000x12 0x400}
      - {series: 'epaxos_backup_timestamp_seconds{job="epaxos",instance="va"}', values: 0x534}
    alert_rule_test:
      - {eval_time: 35h, alertname: EpaxosBackupOld}
      - eval_time: 37h
        alertname: EpaxosBackupOld
        exp_alerts: &fires
          - exp_labels: {job: epaxos, severity: warning}
            exp_annotations:
              summary: epaxos has no backup of the last 26 hours
              description: Read the log of the timer or the CronJob, or run `epaxos backup`.
  - name: a cluster that begins after 30 hours has 26 hours for its first backup
    interval: 5m
    input_series:
      - {series: 'epaxos_backup_timestamp_seconds{job="epaxos",instance="ca"}', values: _x360 0x400}
    alert_rule_test:
      - {eval_time: 55h, alertname: EpaxosBackupOld}
      - {eval_time: 57h, alertname: EpaxosBackupOld, exp_alerts: *fires}
