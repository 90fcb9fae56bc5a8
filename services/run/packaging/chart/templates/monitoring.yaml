{{- if .Values.monitoring.enabled }}
{{- $labels := merge (include "roadstead.selector" . | fromYaml) .Values.monitoring.labels }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "roadstead.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: admin
      # The alerts and the dashboard select jobs whose names start with `roadstead`.
      relabelings:
        - { action: replace, sourceLabels: [__meta_kubernetes_pod_container_name], targetLabel: job, replacement: roadstead-$1 }
        - { action: replace, sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance }
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- toYaml $labels | nindent 4 }}
spec: {{- .Files.Get "files/alerts.yaml" | nindent 2 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-dashboard
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "roadstead.selector" . | nindent 4 }}
    # Grafana's sidecar loads the ConfigMaps with this label.
    grafana_dashboard: "1"
data:
  roadstead.json: {{ .Files.Get "files/dashboard.json" | quote }}
{{- end }}
