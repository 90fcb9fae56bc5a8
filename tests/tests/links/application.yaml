# Two pods that run `application.py`, on different nodes if the cluster has several.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: web}
spec:
  replicas: 2
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      # The server ignores SIGTERM, so it keeps running until the nodes know that its pod is terminating.
      terminationGracePeriodSeconds: 10
      topologySpreadConstraints:
      - topologyKey: kubernetes.io/hostname
        maxSkew: 1
        whenUnsatisfiable: DoNotSchedule
        labelSelector: {matchLabels: {app: web}}
      volumes: [{name: application, configMap: {name: application}}]
      containers:
      - name: main
        image: "roadstead.local/python:1"
        command: [/usr/bin/python3, -IS, /mnt/application.py]
        env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
        envFrom: [{configMapRef: {name: roadstead-links, optional: true}}]
        readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1, failureThreshold: 30}
        volumeMounts: [{name: application, mountPath: /mnt}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web}
spec: {minAvailable: 1, selector: {matchLabels: {app: web}}}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: web}
  ports:
  - {name: http, port: 80, targetPort: 8080}
  - {name: multiplexed, port: 81, targetPort: 8081, appProtocol: kubernetes.io/h2c}
---
apiVersion: v1
kind: Service
metadata: {name: web-0}
spec: {selector: {statefulset.kubernetes.io/pod-name: web-0}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: web-1}
spec: {selector: {statefulset.kubernetes.io/pod-name: web-1}, ports: [{port: 80, targetPort: 8080}]}
