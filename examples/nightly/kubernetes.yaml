# A nightly backup of a TiKV store. The job mounts the store's data volume read-only.
# The image contains bkctl and bkctl-nightly.sh. Change the namespace, volume claim and bucket names.
# The names are those of TiDB Operator 1.x; docs/clusters.md has those of version 2.
apiVersion: v1
kind: Secret
metadata:
  name: bkctl-gcs
  namespace: tikv
type: Opaque
stringData:
  # The key of a service account that may create, read, list and delete objects of the bucket.
  gcs.json: |
    {"type": "service_account", "...": "..."}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: bkctl
  namespace: tikv
data:
  bkctl.toml: |
    db = "/var/lib/tikv"
    region-map = "store"
    storage = "gcs://bucket/backups?credentials-file=/secret/gcs.json"
    work-dir = "/work"
    log-format = "json"
    metrics-file = "/metrics/bkctl.prom"

    [backup]
    jobs = 2
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: bkctl-nightly
  namespace: tikv
spec:
  schedule: "15 1 * * *"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 3600
  jobTemplate:
    spec:
      # A failed job is retried once. After that, the next night's job cleans up and takes the backup.
      backoffLimit: 1
      # bkctl ends by itself if it stalls. This week is only for a pod that never starts.
      activeDeadlineSeconds: 604800
      # The pod of a finished Job keeps the volume claim in use, which can block TiKV's scale-out.
      ttlSecondsAfterFinished: 600
      template:
        metadata:
          labels:
            app.kubernetes.io/name: bkctl
        spec:
          restartPolicy: Never
          # The time that bkctl has to stop cleanly after SIGTERM.
          terminationGracePeriodSeconds: 120
          # A ReadWriteOnce volume can only be mounted on the node where TiKV runs.
          affinity:
            podAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector:
                    matchLabels:
                      statefulset.kubernetes.io/pod-name: basic-tikv-0
          securityContext:
            # The user that TiKV runs as, or one of a group that may read its files.
            runAsUser: 1000
            runAsGroup: 1000
            runAsNonRoot: true
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: bkctl
              image: registry.example.com/bkctl:0.26.0
              command: ["/usr/local/bin/bkctl-nightly.sh"]
              env:
                - name: BKCTL_CONFIG
                  value: /etc/bkctl/bkctl.toml
                - name: TMPDIR
                  value: /work
              resources:
                requests:
                  cpu: "1"
                  memory: 512Mi
                limits:
                  memory: 2Gi
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: ["ALL"]
              volumeMounts:
                - name: store
                  mountPath: /var/lib/tikv
                  readOnly: true
                - name: config
                  mountPath: /etc/bkctl
                  readOnly: true
                - name: gcs
                  mountPath: /secret
                  readOnly: true
                - name: work
                  mountPath: /work
                - name: metrics
                  mountPath: /metrics
          volumes:
            - name: store
              persistentVolumeClaim:
                claimName: tikv-basic-tikv-0
                readOnly: true
            - name: config
              configMap:
                name: bkctl
            - name: gcs
              secret:
                secretName: bkctl-gcs
                defaultMode: 0440
            - name: work
              emptyDir:
                sizeLimit: 20Gi
            - name: metrics
              # A volume that node_exporter's textfile collector reads. The user above needs write access.
              # The Pod Security level "restricted" allows no hostPath.
              persistentVolumeClaim:
                claimName: bkctl-metrics
