apiVersion: v2
name: roadstead
description: A fleet that hosts Kubernetes control planes
version: 0.2.0
appVersion: 0.2.0
# From 1.30 on, a service account token names its pod's node.
kubeVersion: ">=1.30.0-0"
