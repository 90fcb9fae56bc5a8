# The pods of `web` have this in their environment.
version: none
# Installs only the webhook and its server.
webhookOnly: false
# Makes an upgrade wait for its hook forever.
migrationNeverEnds: false
webhook:
  files: {}
  caBundle: ""
