{{/* The Secrets that a StatefulSet mounts, by their directories in /etc/roadstead-secrets. It takes `root` and `set`. */}}
{{- define "roadstead.secrets" -}}
{{- $values := .root.Values }}
{{- if eq .set.role "manager" }}
fleet-key: {{ include "roadstead.fleetKeySecret" .root | quote }}
admin: {{ .root.Release.Name }}-admin
database: {{ $values.database.existingSecret | quote }}
backup: {{ $values.backup.existingSecret | quote }}
manager-backup: {{ $values.backup.managerExistingSecret | quote }}
tls: {{ $values.manager.tlsSecret | quote }}
{{- range $shard, $shardValues := $values.shards }}
shard-{{ $shard }}: {{ $shardValues.backupSecret | quote }}
{{- end }}
{{- else if eq .set.role "cell" }}
cell-key: {{ .set.values.keySecret | default "" | quote }}
{{- else if eq .set.role "edge" }}
tls: {{ .set.values.tlsSecret | quote }}
{{- else }}
provider: {{ .set.values.existingSecret | default "" | quote }}
{{- end }}
{{- end }}

{{/* The settings in manager.yaml that the chart decides. */}}
{{- define "roadstead.managerConfig" -}}
keyFile: /etc/roadstead-secrets/fleet-key/fleet.key
{{- if .Values.database.existingSecret }}
database: { urlFile: /etc/roadstead-secrets/database/url }
{{- end }}
api:
  url: {{ .Values.manager.url | quote }}
  {{- if .Values.manager.tlsSecret }}
  tls: { certFile: /etc/roadstead-secrets/tls/tls.crt, keyFile: /etc/roadstead-secrets/tls/tls.key }
  {{- end }}
clusters:
  {{- if .Values.clusters.domain }}
  {{- omit .Values.clusters "gatewayAddresses" "linkOrigin" | toYaml | nindent 2 }}
  port: {{ .Values.gateway.service.port }}
  {{- else }}
  {{- omit .Values.clusters "domain" "linkOrigin" | toYaml | nindent 2 }}
  {{- end }}
  {{- with .Values.clusters.linkOrigin }}
  linkOrigin: {{ . | quote }}
  {{- end }}
backup:
  url: {{ .Values.backup.url | default "file:///var/lib/roadstead-backups" | quote }}
  {{- pick .Values.backup "options" "retention" "versionRetention" "flushInterval" "maxSizePerCluster" | toYaml | nindent 2 }}
  {{- if and (include "roadstead.dividesBackupVolume" .) (not .Values.backup.maxSizePerCluster) }}
  {{- $size := .Values.backup.volume.size }}
  {{- $mib := mul (regexFind "^[0-9]+" $size | int64) (get (dict "Mi" 1 "Gi" 1024 "Ti" 1048576) (regexFind "[MGT]i$" $size)) }}
  maxSizePerCluster: {{ div $mib 10 | min 8192 | max 1 }}Mi
  {{- end }}
  {{- if .Values.backup.existingSecret }}
  credentialsFile: /etc/roadstead-secrets/backup/credentials.yaml
  {{- end }}
  {{- if .Values.backup.managerExistingSecret }}
  managerCredentialsFile: /etc/roadstead-secrets/manager-backup/credentials.yaml
  {{- end }}
{{- with .Values.shards }}
shards:
  {{- range $shard, $_ := . }}
  {{ $shard | quote }}: { credentialsFile: /etc/roadstead-secrets/shard-{{ $shard }}/credentials.yaml }
  {{- end }}
{{- end }}
kubernetes:
  caConfigMap: {{ .Release.Name }}-ca
  {{- with .Values.zoneLabel }}
  zoneLabel: {{ . | quote }}
  {{- end }}
  serviceAccounts:
    {{- range $name, $set := include "roadstead.sets" . | fromYaml }}
    {{- if ne $set.role "manager" }}
    {{ $name }}:
      role: {{ $set.role }}
      {{- with $set.shard }}
      shard: {{ . | quote }}
      {{- end }}
      {{- with $set.provider }}
      name: {{ . | quote }}
      {{- end }}
    {{- end }}
    {{- end }}
{{- end }}

{{/* The settings of a StatefulSet that the chart decides. It takes `root` and `set`. */}}
{{- define "roadstead.chartConfig" -}}
{{- $ports := get (include "roadstead.ports" . | fromYaml) .set.role }}
{{- $root := .root }}
# The volume's own directory belongs to root.
dataDir: /var/lib/roadstead/data
admin: { listen: "0.0.0.0:{{ $ports.admin }}" }
{{- if eq .set.role "manager" }}
{{ include "roadstead.managerConfig" $root }}
{{- else }}
managers:
  {{- range until (int $root.Values.manager.replicas) }}
  - {{ $root.Release.Name }}-manager-{{ . }}.{{ $root.Release.Name }}-manager-pods.{{ $root.Release.Namespace }}.svc.{{ $root.Values.dnsDomain }}:8444
  {{- end }}
{{- end }}
{{- if eq .set.role "gateway" }}
listen: ["0.0.0.0:{{ $ports.public }}"]
{{- else if eq .set.role "edge" }}
listen: "0.0.0.0:{{ $ports.public }}"
tls: { certFile: /etc/roadstead-secrets/tls/tls.crt, keyFile: /etc/roadstead-secrets/tls/tls.key }
nodes: { listen: "0.0.0.0:{{ $ports.nodes }}" }
{{- else if eq .set.role "provider" }}
name: {{ .set.provider | quote }}
command: [/usr/bin/roadstead-cloud-{{ .set.values.type }}, --config, /etc/roadstead/settings.json]
{{- else if and (eq .set.role "cell") (not $root.Values.backup.url) }}
allowPaths: { write: [/var/lib/roadstead-backups] }
{{- end }}
{{- if .set.values.keySecret }}
encryption: { keyFile: /etc/roadstead-secrets/cell-key/cell.key }
{{- end }}
{{- end }}

{{/* The files in /etc/roadstead of a StatefulSet's pods. It takes `root` and `set`. */}}
{{- define "roadstead.configFiles" -}}
{{- $config := mergeOverwrite (deepCopy (.set.values.config | default dict)) (include "roadstead.chartConfig" . | fromYaml) -}}
{{ .set.role }}.yaml: |
  {{- toYaml $config | nindent 2 }}
{{- /* An edge runs with the file that is named after its pod, because each has its own address for nodes. */}}
{{- range $index, $instance := .set.values.instances }}
{{ $.root.Release.Name }}-edge-{{ $index }}.yaml: |
  {{- mergeOverwrite (deepCopy $config) (dict "nodes" (dict "advertise" $instance.nodeAddress)) | toYaml | nindent 2 }}
{{- end }}
{{- if eq .set.role "provider" }}
settings.json: {{ merge (dict "identity_file" "/var/lib/roadstead/data/identity.json") .set.values.settings | toJson | quote }}
{{- end }}
{{- end }}
