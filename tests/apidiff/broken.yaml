# Workloads that cannot work, for `surface.py broken`. The default namespace is `broken`.
parts:
- &c {name: c, image: "example.com/a:1"}
- &pod {containers: [*c]}
- &once {containers: [*c], restartPolicy: Never}
- &claim {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
objects:
- {apiVersion: v1, kind: Namespace, metadata: {name: broken}}
- {apiVersion: v1, kind: Namespace, metadata: {name: broken-quota}}
- {apiVersion: v1, kind: Namespace, metadata: {name: broken-security, labels: {pod-security.kubernetes.io/enforce: restricted}}}
- {apiVersion: v1, kind: ResourceQuota, metadata: {name: q, namespace: broken-quota}, spec: {hard: {requests.cpu: "1", pods: "1"}}}
- {apiVersion: v1, kind: Node, metadata: {name: broken-node}, status: {capacity: {cpu: "1", memory: 1Gi, pods: "10"}}}
- {apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: broken-now}, provisioner: csi.example.com}
- {apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: broken-later}, provisioner: csi.example.com, volumeBindingMode: WaitForFirstConsumer}
- {apiVersion: apps/v1, kind: Deployment, metadata: {name: quota, namespace: broken-quota}, spec: {progressDeadlineSeconds: 10, selector: {matchLabels: &a {a: a}}, template: &t {metadata: {labels: *a}, spec: *pod}}}
- {apiVersion: apps/v1, kind: Deployment, metadata: {name: insecure, namespace: broken-security}, spec: {selector: {matchLabels: *a}, template: *t}}
- {apiVersion: apps/v1, kind: Deployment, metadata: {name: account}, spec: {selector: {matchLabels: &b {a: b}}, template: {metadata: {labels: *b}, spec: {<<: *pod, serviceAccountName: nosuch}}}}
- {apiVersion: apps/v1, kind: Deployment, metadata: {name: stuck}, spec: {progressDeadlineSeconds: 10, selector: {matchLabels: *a}, template: *t}}
- {apiVersion: apps/v1, kind: StatefulSet, metadata: {name: priority}, spec: {selector: {matchLabels: &d {a: d}}, template: {metadata: {labels: *d}, spec: {<<: *pod, priorityClassName: nosuch}}}}
- {apiVersion: apps/v1, kind: StatefulSet, metadata: {name: claims}, spec: {selector: {matchLabels: &e {a: e}}, template: {metadata: {labels: *e}, spec: *pod}, volumeClaimTemplates: [{metadata: {name: data}, spec: {<<: *claim, storageClassName: nosuch}}]}}
- {apiVersion: apps/v1, kind: DaemonSet, metadata: {name: runtime}, spec: {selector: {matchLabels: &f {a: f}}, template: {metadata: {labels: *f}, spec: {<<: *pod, runtimeClassName: nosuch, tolerations: [{operator: Exists}]}}}}
- {apiVersion: batch/v1, kind: Job, metadata: {name: deadline}, spec: {activeDeadlineSeconds: 5, template: {spec: *once}}}
- {apiVersion: batch/v1, kind: Job, metadata: {name: suspended}, spec: {suspend: true, template: {spec: *once}}}
- {apiVersion: batch/v1, kind: Job, metadata: {name: refused, namespace: broken-quota}, spec: {template: {spec: *once}}}
- {apiVersion: batch/v1, kind: CronJob, metadata: {name: never}, spec: {schedule: "0 0 30 2 *", jobTemplate: {spec: {template: {spec: *once}}}}}
- {apiVersion: v1, kind: Pod, metadata: {name: big}, spec: {tolerations: [{operator: Exists}], containers: [{<<: *c, resources: {requests: {cpu: "9", example.com/gpu: "1"}, limits: {example.com/gpu: "1"}}}]}}
- {apiVersion: v1, kind: Pod, metadata: {name: picky}, spec: {<<: *pod, tolerations: [{operator: Exists}], nodeSelector: {a: b}}}
- {apiVersion: v1, kind: Pod, metadata: {name: gated}, spec: {<<: *pod, schedulingGates: [{name: a}]}}
- {apiVersion: v1, kind: Pod, metadata: {name: noclaim}, spec: {<<: *pod, volumes: [{name: v, persistentVolumeClaim: {claimName: nosuch}}]}}
- {apiVersion: v1, kind: Pod, metadata: {name: nodevice}, spec: {<<: *pod, resourceClaims: [{name: g, resourceClaimTemplateName: nosuch}]}}
- {apiVersion: v1, kind: Pod, metadata: {name: bare, labels: &g {a: g}}, spec: *pod}
- {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: noclass}, spec: {<<: *claim, storageClassName: ""}}
- {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: now}, spec: {<<: *claim, storageClassName: broken-now}}
- {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: later}, spec: {<<: *claim, storageClassName: broken-later}}
- {apiVersion: v1, kind: PersistentVolume, metadata: {name: broken-small}, spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Mi}, storageClassName: small, csi: {driver: csi.example.com, volumeHandle: h}}}
- {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: mismatch}, spec: {<<: *claim, storageClassName: small, volumeName: broken-small}}
- {apiVersion: autoscaling/v2, kind: HorizontalPodAutoscaler, metadata: {name: notarget}, spec: {maxReplicas: 2, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: nosuch}}}
- {apiVersion: autoscaling/v2, kind: HorizontalPodAutoscaler, metadata: {name: nometric}, spec: {maxReplicas: 2, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: stuck}, metrics: [{type: External, external: {metric: {name: m}, target: {type: Value, value: "1"}}}]}}
- {apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: nopods}, spec: {minAvailable: 1, selector: {matchLabels: {a: nosuch}}}}
- {apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: unmanaged}, spec: {maxUnavailable: 1, selector: {matchLabels: *g}}}
- {apiVersion: v1, kind: ConfigMap, metadata: {name: orphan, ownerReferences: [{apiVersion: v1, kind: Secret, name: nosuch, uid: 00000000-0000-4000-8000-000000000001}]}}
- {apiVersion: v1, kind: Service, metadata: {name: hints, annotations: {service.kubernetes.io/topology-mode: Auto}}, spec: {selector: *a, ports: [{port: 80}]}}
- {apiVersion: apiregistration.k8s.io/v1, kind: APIService, metadata: {name: v1.broken.example.com}, spec: {group: broken.example.com, version: v1, groupPriorityMinimum: 1, versionPriority: 1, insecureSkipTLSVerify: true, service: {name: nosuch, namespace: broken}}}
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingAdmissionPolicy
  metadata: {name: broken-types}
  spec: {matchConstraints: {resourceRules: [{apiGroups: [apps], apiVersions: [v1], resources: [deployments], operations: [CREATE]}]}, validations: [{expression: "object.replicas > 1"}]}
