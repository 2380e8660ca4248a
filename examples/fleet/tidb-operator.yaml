# A nightly backup of a TiDB Operator cluster named "basic" with three TiKV pods.
# There is one CronJob for each pod. They run the same command, and differ only in the pod's number.
# Change the namespace, cluster name, image and bucket. Add a CronJob for each pod that scale-out or
# failover adds, and delete that of a pod that is gone. The names are those of TiDB Operator 1.x;
# docs/clusters.md has those of version 2.
# If spec.tikv.dataSubDir is set, append it to --db.
# Also mount any spec.tikv.storageVolumes at TiKV's paths. With TLS, add --ca, --cert and --key.
# The Secret bkctl-s3 must contain AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
# A job stays Pending while its TiKV pod is gone. To read the volumes then, use rescue.yaml.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: bkctl-tikv-0
  namespace: tidb-cluster
spec:
  schedule: "5 1 * * *"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 240
  jobTemplate:
    spec:
      # The other stores take over the work of a job that fails.
      backoffLimit: 0
      # bkctl ends by itself if it stalls. This week is only for a pod that never starts.
      activeDeadlineSeconds: 604800
      # The pod of a finished Job keeps the volume claim in use, which can block TiKV's scale-out.
      ttlSecondsAfterFinished: 600
      template:
        spec:
          restartPolicy: Never
          terminationGracePeriodSeconds: 120
          # A ReadWriteOnce volume can only be mounted on the node where TiKV runs.
          affinity:
            podAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector:
                    matchLabels:
                      statefulset.kubernetes.io/pod-name: basic-tikv-0
          # Use the same tolerations as spec.tikv, or the job cannot start on a dedicated node.
          tolerations:
            - {key: dedicated, operator: Exists, effect: NoSchedule}
          securityContext:
            # A user that may read TiKV's files. TiKV runs as root unless podSecurityContext is set.
            runAsUser: 1000
            runAsGroup: 1000
            runAsNonRoot: true
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: bkctl
              image: registry.example.com/bkctl:0.26.0
              command: [bkctl, backup, --part, --incremental, --full-every=7d, --warnings-only]
              args: [--db=/var/lib/tikv, "--storage=s3://backups", "--pd=basic-pd:2379", --work-dir=/work, --jobs=2]
              envFrom:
                - secretRef: {name: bkctl-s3}
              resources:
                requests: {cpu: "1", memory: 512Mi}
                limits: {memory: 2Gi}
              securityContext:
                allowPrivilegeEscalation: false
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: store, mountPath: /var/lib/tikv, readOnly: true}
                - {name: work, mountPath: /work}
          volumes:
            - name: store
              persistentVolumeClaim: {claimName: tikv-basic-tikv-0, readOnly: true}
            - name: work
              emptyDir: {sizeLimit: 20Gi}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: bkctl-tikv-1
  namespace: tidb-cluster
spec:
  schedule: "5 1 * * *"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 240
  jobTemplate:
    spec:
      # The other stores take over the work of a job that fails.
      backoffLimit: 0
      # bkctl ends by itself if it stalls. This week is only for a pod that never starts.
      activeDeadlineSeconds: 604800
      # The pod of a finished Job keeps the volume claim in use, which can block TiKV's scale-out.
      ttlSecondsAfterFinished: 600
      template:
        spec:
          restartPolicy: Never
          terminationGracePeriodSeconds: 120
          # A ReadWriteOnce volume can only be mounted on the node where TiKV runs.
          affinity:
            podAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector:
                    matchLabels:
                      statefulset.kubernetes.io/pod-name: basic-tikv-1
          # Use the same tolerations as spec.tikv, or the job cannot start on a dedicated node.
          tolerations:
            - {key: dedicated, operator: Exists, effect: NoSchedule}
          securityContext:
            # A user that may read TiKV's files. TiKV runs as root unless podSecurityContext is set.
            runAsUser: 1000
            runAsGroup: 1000
            runAsNonRoot: true
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: bkctl
              image: registry.example.com/bkctl:0.26.0
              command: [bkctl, backup, --part, --incremental, --full-every=7d, --warnings-only]
              args: [--db=/var/lib/tikv, "--storage=s3://backups", "--pd=basic-pd:2379", --work-dir=/work, --jobs=2]
              envFrom:
                - secretRef: {name: bkctl-s3}
              resources:
                requests: {cpu: "1", memory: 512Mi}
                limits: {memory: 2Gi}
              securityContext:
                allowPrivilegeEscalation: false
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: store, mountPath: /var/lib/tikv, readOnly: true}
                - {name: work, mountPath: /work}
          volumes:
            - name: store
              persistentVolumeClaim: {claimName: tikv-basic-tikv-1, readOnly: true}
            - name: work
              emptyDir: {sizeLimit: 20Gi}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: bkctl-tikv-2
  namespace: tidb-cluster
spec:
  schedule: "5 1 * * *"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 240
  jobTemplate:
    spec:
      # The other stores take over the work of a job that fails.
      backoffLimit: 0
      # bkctl ends by itself if it stalls. This week is only for a pod that never starts.
      activeDeadlineSeconds: 604800
      # The pod of a finished Job keeps the volume claim in use, which can block TiKV's scale-out.
      ttlSecondsAfterFinished: 600
      template:
        spec:
          restartPolicy: Never
          terminationGracePeriodSeconds: 120
          # A ReadWriteOnce volume can only be mounted on the node where TiKV runs.
          affinity:
            podAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector:
                    matchLabels:
                      statefulset.kubernetes.io/pod-name: basic-tikv-2
          # Use the same tolerations as spec.tikv, or the job cannot start on a dedicated node.
          tolerations:
            - {key: dedicated, operator: Exists, effect: NoSchedule}
          securityContext:
            # A user that may read TiKV's files. TiKV runs as root unless podSecurityContext is set.
            runAsUser: 1000
            runAsGroup: 1000
            runAsNonRoot: true
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: bkctl
              image: registry.example.com/bkctl:0.26.0
              command: [bkctl, backup, --part, --incremental, --full-every=7d, --warnings-only]
              args: [--db=/var/lib/tikv, "--storage=s3://backups", "--pd=basic-pd:2379", --work-dir=/work, --jobs=2]
              envFrom:
                - secretRef: {name: bkctl-s3}
              resources:
                requests: {cpu: "1", memory: 512Mi}
                limits: {memory: 2Gi}
              securityContext:
                allowPrivilegeEscalation: false
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: store, mountPath: /var/lib/tikv, readOnly: true}
                - {name: work, mountPath: /work}
          volumes:
            - name: store
              persistentVolumeClaim: {claimName: tikv-basic-tikv-2, readOnly: true}
            - name: work
              emptyDir: {sizeLimit: 20Gi}
