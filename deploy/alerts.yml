groups:
  - name: epaxos
    rules:
      - alert: EpaxosQuorumLost
        expr: count by (job) (up{job=~"epaxos.*"}) unless on (job) epaxos_quorum == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No replica of {{ $labels.job }} reaches a majority"
          description: The cluster serves only stale reads. Restart the replicas, or repair the network.

      - alert: EpaxosReplicaDown
        expr: up{job=~"epaxos.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: Restart the replica, or replace it if its disk is lost.

      - alert: EpaxosReplicaNotReady
        expr: epaxos_ready == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} serves no commands"
          description: Its page /readyz gives the reason.

      - alert: EpaxosLinkDown
        expr: epaxos_peer_up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no link to {{ $labels.peer }}"
          description: The event logs of both replicas give the reason.

      - alert: EpaxosStatesDiffer
        expr: epaxos_states_differ == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The state of {{ $labels.instance }} differs from that of another voter"
          description: Replicas may answer the same read differently. See the event states_differ in its log.

      - alert: EpaxosDataDamaged
        expr: epaxos_data_damaged == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} has a damaged record"
          description: It may not start again. Keep it running, and do what `epaxos health` says.

      - alert: EpaxosDataRepaired
        expr: increase(epaxos_data_repaired_total[1d]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has repaired damaged records"
          description: Nothing is lost, but its disk is likely to fail. Replace it with `epaxos members replace`.

      - alert: EpaxosDirectoryFailed
        expr: epaxos_directory_failed == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The data directory of {{ $labels.instance }} is gone or cannot be written"
          description: Restart no replica, and do what `epaxos health` says.

      - alert: EpaxosScrubFailed
        expr: epaxos_scrub_failed == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot check its disk"
          description: Damage would stay unnoticed. The event scrub_failed in its log has the reason.

      - alert: EpaxosReloadFailed
        expr: epaxos_reload_failed == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has refused its configuration, and keeps its old users"
          description: Run `epaxos config check FILE --as NAME` there, correct the file, and reload.

      - alert: EpaxosReloadNeeded
        expr: epaxos_reload_needed == 1 unless epaxos_reload_failed == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not loaded the users or passwords of its file"
          description: It still accepts the old ones. Run `epaxos config check` there, and send it SIGHUP.

      - alert: EpaxosClientPortFull
        expr: epaxos_clients >= epaxos_clients_max or increase(epaxos_clients_refused_total[1m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses new clients"
          description: Close idle clients, or raise limits.connections and reload.

      # The other reasons are mistakes of one client.
      - alert: EpaxosCommandsFail
        expr: >-
          rate(epaxos_failed_commands_total{reason=~"busy|deadline|no_memory|no_quorum|no_room|unknown"}[1m]) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Commands fail at {{ $labels.instance }}: {{ $labels.reason }}"
          description: Run `epaxos health`. If it names no fault, look for the client in CLIENT LIST and SLOWLOG GET.

      - alert: EpaxosClientsEvicted
        expr: increase(epaxos_clients_evicted_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has closed clients that held too much memory"
          description: The events client_closed in its log have their addresses.

      - alert: EpaxosSnapshotFailed
        expr: epaxos_snapshot_failed == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The last snapshot of {{ $labels.instance }} failed"
          description: Its log grows until a snapshot succeeds. Run `epaxos health` for the cause.

      - alert: EpaxosSettingsDiffer
        expr: epaxos_settings_differ == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "A shared setting of {{ $labels.instance }} differs from that of a peer"
          description: Finish the reload or the rolling restart, or correct the file. `epaxos health` names the setting.

      # A replica forgets the time at a restart, so the rule looks back. It spares a cluster in its first 26 hours.
      - alert: EpaxosBackupOld
        expr: >-
          time() - max by (job) (max_over_time(epaxos_backup_timestamp_seconds[2d])) > 26 * 3600
          and on (job) count_over_time(epaxos_backup_timestamp_seconds[7d] offset 26h)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has no backup of the last 26 hours"
          description: Read the log of the timer or the CronJob, or run `epaxos backup`.

      - alert: EpaxosCertificateExpiring
        expr: >-
          epaxos_tls_expiry_timestamp_seconds - time() < 14 * 86400
          unless epaxos_tls_renewal_timestamp_seconds > time()
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: Renew the certificate or its CA. After the expiry no new connection succeeds.

      - alert: EpaxosCertificateReloadFailed
        expr: epaxos_tls_reload_failed == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot load its new certificates"
          description: It uses the old ones, and would not start again. Its event log gives the reason.

      - alert: EpaxosWritesRefused
        expr: epaxos_disk_shortage == 2 or epaxos_memory_shortage == 2
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The disk or the memory of {{ $labels.instance }} is full"
          description: Run `epaxos status` for the remedy.

      - alert: EpaxosDiskLow
        expr: epaxos_disk_shortage == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full"
          description: Run `epaxos health` for the remedy, while the next snapshot still fits.

      - alert: EpaxosMemoryLow
        expr: epaxos_memory_shortage == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is near its memory limit"
          description: At the limit all replicas refuse writes. Delete keys, or add memory.

      - alert: EpaxosCompactionBehind
        expr: epaxos_checkpoint - epaxos_checkpoint_everywhere > 3
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} retains its log for another replica"
          description: A replica is down or slow.

      - alert: EpaxosClockSkew
        expr: abs(epaxos_clock_ahead_seconds) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is off by {{ $value | humanizeDuration }}"
          description: Check NTP or chrony.

      - alert: EpaxosExecutionLag
        expr: epaxos_behind_instances > 1000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} instances to execute"
          description: Commands on one key arrive faster than they execute, or the replica is catching up.

      - alert: EpaxosLogLinesDropped
        expr: increase(epaxos_log_dropped_lines_total[5m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} drops lines of its event log"
          description: The reader of the event log is too slow.
