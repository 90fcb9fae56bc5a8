{{- if not .Values.webhookOnly }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: products}
spec:
  storageClassName: cloud
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 32Mi}
  dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: seed}
---
# The tests have no NFS server, so no pod mounts it.
apiVersion: v1
kind: PersistentVolume
metadata: {name: uploads-share}
spec:
  accessModes: [ReadWriteMany]
  capacity: {storage: 1Gi}
  nfs: {server: nfs.invalid, path: /uploads}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: uploads}
spec:
  storageClassName: ""
  volumeName: uploads-share
  accessModes: [ReadWriteMany]
  resources:
    requests: {storage: 1Gi}
{{- end }}
