{{- $clusterRole := printf "roadstead:%s:%s-manager" .Release.Namespace .Release.Name }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $clusterRole | quote }}
  labels: {{- include "roadstead.selector" . | nindent 4 }}
rules:
  # Managers verify the tokens with which members enroll.
  - { apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create] }
  {{- if .Values.zoneLabel }}
  - { apiGroups: [""], resources: [nodes], verbs: [get] }
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $clusterRole | quote }}
  labels: {{- include "roadstead.selector" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $clusterRole | quote }} }
subjects:
  - { kind: ServiceAccount, name: {{ .Release.Name }}-manager, namespace: {{ .Release.Namespace }} }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ .Release.Name }}-manager
  namespace: {{ .Release.Namespace }}
  labels: {{- include "roadstead.selector" . | nindent 4 }}
rules:
  - { apiGroups: [""], resources: [configmaps], resourceNames: [{{ .Release.Name }}-ca], verbs: [create, patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ .Release.Name }}-manager
  namespace: {{ .Release.Namespace }}
  labels: {{- include "roadstead.selector" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .Release.Name }}-manager }
subjects:
  - { kind: ServiceAccount, name: {{ .Release.Name }}-manager, namespace: {{ .Release.Namespace }} }
