apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: cacheservice
spec:
  template:
    spec:
      containers:
        - name: cacheservice
          volumeMounts:
            - name: data
              mountPath: /data
  # Scaling to 0 must not delete the only copies. A pod that returns to a
  # running cluster does not restore its outdated files.
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  volumeClaimTemplates:
    # With the fields that Kubernetes adds, which Argo CD would show as a difference.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        volumeMode: Filesystem
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            # About 2.5 times the pod's memory: two snapshots, the next one,
            # and a share of the volume that stays free.
            storage: 4Gi
