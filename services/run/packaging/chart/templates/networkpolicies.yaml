{{- if .Values.networkPolicy.enabled }}
{{/* The roles that may connect to each private port. Managers read the other members' clocks at their admin ports. */}}
{{- $clients := dict
  "manager" (dict "rpc" (list "manager" "cell" "gateway" "edge" "provider"))
  "cell" (dict "rpc" (list "manager" "cell") "api" (list "manager" "gateway"))
  "gateway" (dict)
  "edge" (dict)
  "provider" (dict "rpc" (list "manager" "cell")) }}
{{- range $role, $ports := include "roadstead.ports" . | fromYaml }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $.Release.Name }}-{{ $role }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "roadstead.selector" $ | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "roadstead.selector" $ | nindent 6 }}
      app.kubernetes.io/component: {{ $role }}
  policyTypes: [Ingress]
  ingress:
    {{- range $port, $number := $ports }}
    - ports: [{ port: {{ $number }} }]
      {{- if not (has $port (list "public" "nodes")) }}
      from:
        - podSelector:
            matchLabels: {{- include "roadstead.selector" $ | nindent 14 }}
            matchExpressions:
              - { key: app.kubernetes.io/component, operator: In, values: {{ dig $role $port (list "manager") $clients | toJson }} }
        {{- if and (eq $port "admin") $.Values.networkPolicy.monitoringPeers }}
        {{- toYaml $.Values.networkPolicy.monitoringPeers | nindent 8 }}
        {{- end }}
      {{- end }}
    {{- end }}
{{- end }}
{{- end }}
