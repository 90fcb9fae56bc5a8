apiVersion: v1
kind: Secret
metadata: {name: webhook}
data:
  {{- range $name, $text := .Values.webhook.files }}
  {{ $name }}: {{ b64enc $text | quote }}
  {{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: webhook}
spec:
  selector:
    matchLabels: {app: webhook}
  template:
    metadata:
      labels: {app: webhook}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: main
          image: roadstead.local/python:1
          command: [/usr/bin/python3, -IS, /mnt/server.py]
          readinessProbe:
            tcpSocket: {port: 8443}
            periodSeconds: 2
          volumeMounts:
            - {name: files, mountPath: /mnt}
      volumes:
        - name: files
          secret: {secretName: webhook}
---
apiVersion: v1
kind: Service
metadata: {name: webhook}
spec:
  selector: {app: webhook}
  ports:
    - {port: 443, targetPort: 8443, protocol: TCP}
---
# It gives each new pod the label `checked`.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: shop}
webhooks:
  - name: pods.example.com
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Fail
    clientConfig:
      service: {namespace: shop, name: webhook}
      caBundle: {{ quote .Values.webhook.caBundle }}
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: shop}
    objectSelector:
      matchExpressions:
        - {key: app, operator: NotIn, values: [webhook]}
    rules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods], scope: Namespaced}
