{{- if not .Values.webhookOnly }}
# It never finishes, because the image's default command is a server.
apiVersion: batch/v1
kind: Job
metadata: {name: bill}
spec:
  template:
    metadata:
      labels: {app: bill}
    spec:
      restartPolicy: Never
      containers:
        - {name: main, image: "roadstead.local/demo:1"}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: mail}
spec:
  schedule: "@yearly"
  jobTemplate:
    spec:
      template:
        metadata:
          labels: {app: mail}
        spec:
          restartPolicy: Never
          containers:
            - {name: main, image: "roadstead.local/demo:1", command: ["true"]}
---
# Only the Helm process that has created this Job deletes it.
apiVersion: batch/v1
kind: Job
metadata:
  name: migrate
  annotations: {helm.sh/hook: pre-upgrade, helm.sh/hook-delete-policy: hook-succeeded}
spec:
  template:
    metadata:
      labels: {app: migrate}
    spec:
      restartPolicy: Never
      containers:
        - name: main
          image: roadstead.local/demo:1
          {{- if not .Values.migrationNeverEnds }}
          command: ["true"]
          {{- end }}
---
# This Job stays until the next upgrade.
apiVersion: batch/v1
kind: Job
metadata:
  name: notify
  annotations: {helm.sh/hook: post-upgrade}
spec:
  template:
    metadata:
      labels: {app: notify}
    spec:
      restartPolicy: Never
      containers:
        - {name: main, image: "roadstead.local/demo:1", command: ["true"]}
{{- end }}
