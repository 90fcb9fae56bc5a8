{{- if not .Values.webhookOnly }}
apiVersion: v1
kind: ServiceAccount
metadata: {name: web}
---
apiVersion: v1
kind: Secret
metadata:
  name: web-token
  annotations: {kubernetes.io/service-account.name: web}
type: kubernetes.io/service-account-token
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector:
    matchLabels: {app: web}
  template:
    metadata:
      labels: {app: web}
    spec:
      containers:
        - name: main
          image: roadstead.local/demo:1
          env:
            - name: VERSION
              value: {{ quote .Values.version }}
          volumeMounts:
            - {name: token, mountPath: /token}
      volumes:
        - name: token
          secret:
            secretName: web-token
            items:
              - {key: token, path: token}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: catalog}
spec:
  selector:
    matchLabels: {app: catalog}
  template:
    metadata:
      labels: {app: catalog}
    spec:
      containers:
        - name: main
          image: roadstead.local/demo:1
          volumeMounts:
            - {name: data, mountPath: /data}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: products}
---
# Its replicas need two zones.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  replicas: 2
  selector:
    matchLabels: {app: db}
  template:
    metadata:
      labels: {app: db}
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: topology.kubernetes.io/zone
              labelSelector:
                matchLabels: {app: db}
      containers:
        - name: main
          image: roadstead.local/demo:1
          volumeMounts:
            - {name: data, mountPath: /data}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        storageClassName: cloud
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 32Mi}
---
# It needs the second pool.
apiVersion: apps/v1
kind: Deployment
metadata: {name: report}
spec:
  selector:
    matchLabels: {app: report}
  template:
    metadata:
      labels: {app: report}
    spec:
      nodeSelector: {role: reports}
      tolerations:
        - {key: role, value: reports, effect: NoSchedule}
      containers:
        - {name: main, image: "roadstead.local/demo:1"}
{{- end }}
