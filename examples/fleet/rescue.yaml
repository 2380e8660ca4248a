# A pod for rescuing the data of a TiDB Operator cluster named "basic" whose TiKV pods are gone.
# It mounts their volume claims read-only, and waits for your commands:
#   kubectl exec -n tidb-cluster bkctl-rescue -- bkctl doctor --db '/mnt/tikv*' --storage s3://backups/rescued
# Run the command that the doctor prints in the same way. Then delete the pod, to release the claims.
# Change the namespace, claim names and image. If spec.tikv.dataSubDir is set, append it to --db.
# One node must be able to attach all volumes; for local or zonal ones, see docs/clusters.md.
# The Secret bkctl-s3 must contain AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
apiVersion: v1
kind: Pod
metadata:
  name: bkctl-rescue
  namespace: tidb-cluster
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  # There is no affinity to TiKV's pods: the volumes determine the node.
  tolerations:
    - {key: dedicated, operator: Exists, effect: NoSchedule}
  securityContext:
    # A user that may read TiKV's files.
    runAsUser: 1000
    runAsGroup: 1000
    runAsNonRoot: true
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: bkctl
      image: registry.example.com/bkctl:0.26.0
      command: [sleep, infinity]
      workingDir: /work
      env:
        - {name: TMPDIR, value: /work}
        - {name: BKCTL_JOBS, value: "2"}
      envFrom:
        - secretRef: {name: bkctl-s3}
      resources:
        requests: {cpu: "2", memory: 2Gi}
        limits: {memory: 4Gi}
      securityContext:
        allowPrivilegeEscalation: false
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: tikv0, mountPath: /mnt/tikv0, readOnly: true}
        - {name: tikv1, mountPath: /mnt/tikv1, readOnly: true}
        - {name: tikv2, mountPath: /mnt/tikv2, readOnly: true}
        - {name: work, mountPath: /work}
  volumes:
    - name: tikv0
      persistentVolumeClaim: {claimName: tikv-basic-tikv-0, readOnly: true}
    - name: tikv1
      persistentVolumeClaim: {claimName: tikv-basic-tikv-1, readOnly: true}
    - name: tikv2
      persistentVolumeClaim: {claimName: tikv-basic-tikv-2, readOnly: true}
    - name: work
      emptyDir: {sizeLimit: 60Gi}
