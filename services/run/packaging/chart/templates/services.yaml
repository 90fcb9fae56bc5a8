{{- range $role := list "manager" "gateway" }}
{{- $service := (get $.Values $role).service }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-{{ $role }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "roadstead.selector" $ | nindent 4 }}
  {{- with $service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- omit $service "port" "annotations" | toYaml | nindent 2 }}
  selector:
    {{- include "roadstead.selector" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $role }}
  ports:
    - { name: tls, port: {{ $service.port }}, targetPort: public }
{{- end }}
