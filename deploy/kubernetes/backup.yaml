# A daily backup to a volume of its own. The last seven are kept.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: epaxos-backups
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 40Gi}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: epaxos-backup
spec:
  schedule: "0 3 * * *"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      activeDeadlineSeconds: 21600
      template:
        metadata:
          # The label of the replicas would put this pod into their Services.
          labels: {app.kubernetes.io/name: epaxos-backup}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: backup
              image: localhost/epaxos  # replace it with the image in your registry
              imagePullPolicy: IfNotPresent
              workingDir: /backups
              command:
                - sh
                - -ec
                - |
                  epaxos backup "`date -u +%Y%m%dT%H%M%SZ`.backup" --config /etc/epaxos/cluster.toml
                  ls -r *Z.backup | sed "1,${KEEP}d" | xargs -r rm
                  rm -f .*Z.backup.*.partial
              # It logs in with the `password` of cluster.toml.
              env:
                - {name: KEEP, value: "7"}
              resources:
                requests: {cpu: 500m, memory: 256Mi}
                limits: {memory: 256Mi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: config, mountPath: /etc/epaxos, readOnly: true}
                - {name: backups, mountPath: /backups}
          volumes:
            - name: backups
              persistentVolumeClaim: {claimName: epaxos-backups}
            - name: config
              projected:
                defaultMode: 0440
                sources:
                  - configMap: {name: epaxos}
                  - secret: {name: epaxos-passwords}
                  - secret:
                      name: epaxos-certs
                      items:
                        - {key: ca.crt, path: certs/ca.crt}
