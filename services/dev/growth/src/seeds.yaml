# A valid object of every kind that can be created. In an entry that is a list, the last object is the seed and the
# others are created before it. `$NAME` and `$ADDRESS` are replaced by unique values, `$REQUEST` and `$STUB` by a
# certificate request, and `$ANCHOR` by a CA certificate. The default name is `$NAME`.
# A field needs a value here only if the generated one would be rejected.

# Types that several kinds share are grown in the first kind that has them.
- apiVersion: v1
  kind: Pod
  metadata:
    labels: {app: web}
    finalizers: [example.com/hold]
  spec:
    containers:
      - name: c
        image: web
        ports: [{containerPort: 80}]
        resources: {limits: {example.com/device: "0"}}
        volumeMounts: [{name: data, mountPath: /data}]
    initContainers: [{name: init, image: web}]
    volumes: [{name: a}, {name: data, emptyDir: {}}]
    tolerations: [{key: a, operator: Exists}]
    topologySpreadConstraints: [{maxSkew: 1, topologyKey: zone, whenUnsatisfiable: ScheduleAnyway, labelSelector: {}}]
- apiVersion: apps/v1
  kind: Deployment
  spec: &workload
    selector: &selector {matchLabels: {app: $NAME}}
    template: &template
      metadata: {labels: {app: $NAME}}
      spec: {containers: [{name: c, image: web}]}
- {apiVersion: apps/v1, kind: ReplicaSet, spec: *workload}
- {apiVersion: apps/v1, kind: DaemonSet, spec: *workload}
- apiVersion: apps/v1
  kind: StatefulSet
  spec:
    selector: *selector
    template: *template
    serviceName: web
    volumeClaimTemplates:
      - metadata: {name: data}
        spec: &claim {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
- {apiVersion: apps/v1, kind: ControllerRevision, revision: 1, data: {a: [a]}}
- {apiVersion: v1, kind: ReplicationController, spec: {template: *template}}
- {apiVersion: v1, kind: PodTemplate, template: *template}
- apiVersion: batch/v1
  kind: Job
  spec: &job
    podFailurePolicy: {rules: [{action: Ignore, onPodConditions: [{type: DisruptionTarget, status: "True"}]}]}
    template: {spec: {restartPolicy: Never, containers: [{name: c, image: web}]}}
- {apiVersion: batch/v1, kind: CronJob, spec: {schedule: "0 0 1 1 *", jobTemplate: {spec: *job}}}
- - {apiVersion: v1, kind: Pod, spec: {schedulerName: none, containers: [{name: c, image: web}]}}
  - {apiVersion: v1, kind: Binding, metadata: {name: $NAME}, target: {kind: Node, name: node}}
- {apiVersion: policy/v1, kind: PodDisruptionBudget, spec: {minAvailable: 1, selector: *selector}}
- apiVersion: autoscaling/v2
  kind: HorizontalPodAutoscaler
  spec: &autoscaler {maxReplicas: 2, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}}
- {apiVersion: autoscaling/v1, kind: HorizontalPodAutoscaler, spec: *autoscaler}

- {apiVersion: v1, kind: ConfigMap, data: {a: b}}
- {apiVersion: v1, kind: Secret, data: {a: aaaa}}
- {apiVersion: v1, kind: ServiceAccount}
- {apiVersion: v1, kind: Namespace}
- {apiVersion: v1, kind: Node, spec: {taints: [{key: a, effect: NoSchedule}]}}
- {apiVersion: v1, kind: LimitRange, spec: {limits: [{type: Container, default: {example.com/device: "1"}}]}}
- {apiVersion: v1, kind: ResourceQuota, spec: {hard: {count/pods: "1000"}, scopes: [BestEffort]}}
- {apiVersion: v1, kind: Event, involvedObject: {kind: Pod, namespace: default, name: web}}
- apiVersion: events.k8s.io/v1
  kind: Event
  eventTime: "2026-01-01T00:00:00.000000Z"
  type: Normal
  action: Grow
  reason: Grown
  reportingController: example.com/growth
  reportingInstance: a
  regarding: {kind: Pod, namespace: default, name: web}
- {apiVersion: coordination.k8s.io/v1, kind: Lease, spec: {holderIdentity: a}}
- {apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, value: 1}
- {apiVersion: node.k8s.io/v1, kind: RuntimeClass, handler: a}

- - apiVersion: v1
    kind: Pod
    metadata: {labels: {app: $NAME}}
    spec: {containers: [{name: c, image: web}]}
    status: {phase: Running, podIP: 10.244.0.2, podIPs: [{ip: 10.244.0.2}]}
  - {apiVersion: v1, kind: Service, spec: {selector: {app: $NAME}, ports: [{name: a, port: 80}]}}
- - {apiVersion: v1, kind: Service, spec: {ports: [{name: a, port: 80}]}}
  - {apiVersion: v1, kind: Endpoints, subsets: [{addresses: [{ip: 10.0.0.1}], ports: [{name: a, port: 80}]}]}
- apiVersion: discovery.k8s.io/v1
  kind: EndpointSlice
  addressType: IPv4
  endpoints: [{addresses: [10.0.0.1]}]
  ports: [{name: a, port: 80}]
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  spec:
    rules:
      - host: example.com
        http: {paths: [{path: /a, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}
- {apiVersion: networking.k8s.io/v1, kind: IngressClass, spec: {controller: example.com/ingress}}
- apiVersion: networking.k8s.io/v1
  kind: NetworkPolicy
  spec: {podSelector: {}, ingress: [{from: [{podSelector: *selector}], ports: [{port: 80}]}]}
- apiVersion: networking.k8s.io/v1
  kind: IPAddress
  metadata: {name: $ADDRESS}
  spec: {parentRef: {group: example.com, resource: widgets, name: a}}
- {apiVersion: networking.k8s.io/v1, kind: ServiceCIDR, spec: {cidrs: [192.168.0.0/24]}}

- apiVersion: v1
  kind: PersistentVolume
  spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, csi: {driver: example.com, volumeHandle: a}}
- {apiVersion: v1, kind: PersistentVolumeClaim, spec: *claim}
- {apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: example.com}
- {apiVersion: storage.k8s.io/v1, kind: CSIDriver, spec: {attachRequired: true}}
- {apiVersion: storage.k8s.io/v1, kind: CSINode, spec: {drivers: [{name: example.com, nodeID: a}]}}
- {apiVersion: storage.k8s.io/v1, kind: CSIStorageCapacity, storageClassName: a}
- apiVersion: storage.k8s.io/v1
  kind: VolumeAttachment
  spec: {attacher: example.com, nodeName: node, source: {persistentVolumeName: a}}
- {apiVersion: storage.k8s.io/v1, kind: VolumeAttributesClass, driverName: example.com, parameters: {a: b}}

- {apiVersion: resource.k8s.io/v1, kind: DeviceTaintRule, spec: {deviceSelector: {}, taint: {key: a, effect: None}}}
- {apiVersion: storagemigration.k8s.io/v1, kind: StorageVersionMigration, spec: {resource: {resource: a}}}
- {apiVersion: resource.k8s.io/v1, kind: DeviceClass, spec: {selectors: [{cel: {expression: "true"}}]}}
- apiVersion: resource.k8s.io/v1
  kind: ResourceClaim
  spec: &devices {devices: {requests: [{name: a, exactly: {deviceClassName: a}}]}}
- {apiVersion: resource.k8s.io/v1, kind: ResourceClaimTemplate, spec: {spec: *devices}}
- apiVersion: resource.k8s.io/v1
  kind: ResourceSlice
  spec:
    driver: example.com
    nodeName: node
    pool: {name: a, generation: 1, resourceSliceCount: 1}
    devices: [{name: a}]

- apiVersion: rbac.authorization.k8s.io/v1
  kind: Role
  rules: &rules [{apiGroups: [apps], resources: [deployments], verbs: [get]}]
- {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, rules: *rules}
- apiVersion: rbac.authorization.k8s.io/v1
  kind: RoleBinding
  roleRef: &role {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: developer}
  subjects: &subjects [{kind: User, name: developer}]
- {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding, roleRef: *role, subjects: *subjects}
- {apiVersion: authentication.k8s.io/v1, kind: SelfSubjectReview}
- {apiVersion: authentication.k8s.io/v1, kind: TokenReview, spec: {token: a}}
- apiVersion: authorization.k8s.io/v1
  kind: SubjectAccessReview
  spec: &review
    user: developer
    resourceAttributes: &access {namespace: default, verb: get, resource: pods}
- {apiVersion: authorization.k8s.io/v1, kind: LocalSubjectAccessReview, metadata: {namespace: default}, spec: *review}
- {apiVersion: authorization.k8s.io/v1, kind: SelfSubjectAccessReview, spec: {resourceAttributes: *access}}
- {apiVersion: authorization.k8s.io/v1, kind: SelfSubjectRulesReview, spec: {namespace: default}}
- apiVersion: certificates.k8s.io/v1
  kind: CertificateSigningRequest
  spec: {request: "$REQUEST", signerName: kubernetes.io/kube-apiserver-client, usages: [client auth]}
- {apiVersion: certificates.k8s.io/v1, kind: ClusterTrustBundle, spec: {trustBundle: "$ANCHOR"}}
- apiVersion: certificates.k8s.io/v1
  kind: PodCertificateRequest
  spec: {signerName: example.com/a, stubPKCS10Request: "$STUB", podName: a, podUID: a, nodeName: a, nodeUID: a,
    serviceAccountName: a, serviceAccountUID: a}

- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingWebhookConfiguration
  webhooks: &webhooks
    - name: hook.example.com
      admissionReviewVersions: [v1]
      sideEffects: None
      failurePolicy: Ignore
      clientConfig: {service: {namespace: default, name: hook}}
      matchConditions: [{name: a, expression: "false"}]
      rules: &pods [{operations: [CREATE], apiGroups: [""], apiVersions: [v1], resources: [pods]}]
- {apiVersion: admissionregistration.k8s.io/v1, kind: MutatingWebhookConfiguration, webhooks: *webhooks}
- - &validating-binding
    apiVersion: admissionregistration.k8s.io/v1
    kind: ValidatingAdmissionPolicyBinding
    spec: {policyName: $NAME, validationActions: [Warn], matchResources: {resourceRules: *pods}}
  - &validating-policy
    apiVersion: admissionregistration.k8s.io/v1
    kind: ValidatingAdmissionPolicy
    spec:
      matchConstraints: {resourceRules: *pods}
      variables: [{name: a, expression: "1"}]
      validations: [{expression: "variables.a == 1"}]
      auditAnnotations: [{key: a, valueExpression: "'a'"}]
- [*validating-policy, *validating-binding]
- - &mutating-binding
    apiVersion: admissionregistration.k8s.io/v1
    kind: MutatingAdmissionPolicyBinding
    spec: {policyName: $NAME, matchResources: {resourceRules: *pods}}
  - &mutating-policy
    apiVersion: admissionregistration.k8s.io/v1
    kind: MutatingAdmissionPolicy
    spec:
      matchConstraints: {resourceRules: *pods}
      reinvocationPolicy: Never
      mutations:
        - patchType: ApplyConfiguration
          applyConfiguration: {expression: "Object{metadata: Object.metadata{labels: {'a': 'b'}}}"}
- [*mutating-policy, *mutating-binding]
- apiVersion: flowcontrol.apiserver.k8s.io/v1
  kind: FlowSchema
  spec:
    priorityLevelConfiguration: {name: catch-all}
    rules:
      - subjects: [{kind: User, user: {name: a}}]
        resourceRules: [{verbs: [get], apiGroups: [apps], resources: [deployments], namespaces: [a]}]
- apiVersion: flowcontrol.apiserver.k8s.io/v1
  kind: PriorityLevelConfiguration
  spec: {type: Limited, limited: {limitResponse: {type: Reject}}}
- apiVersion: apiregistration.k8s.io/v1
  kind: APIService
  metadata: {name: v1.$NAME.example.org}
  spec: {group: $NAME.example.org, version: v1, groupPriorityMinimum: 100, versionPriority: 10}

- &definition
  apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: widgets.$NAME.example.com}
  spec:
    group: $NAME.example.com
    scope: Namespaced
    names: {plural: widgets, kind: Widget}
    versions:
      - name: v1
        served: true
        storage: true
        subresources: {status: {}}
        additionalPrinterColumns: [{name: Text, type: string, jsonPath: .spec.text}]
        schema:
          openAPIV3Schema:
            type: object
            properties:
              spec:
                type: object
                x-kubernetes-validations: [{rule: "has(self.text)"}]
                properties:
                  text: {type: string, pattern: "^[a-z./]*$"}
                  link: {type: string, format: uri}
                  choices: {type: array, items: {type: string, enum: [a, b]}}
                  set: {type: array, x-kubernetes-list-type: set, items: {type: string}}
                  labels: {type: object, additionalProperties: {type: string}}
                  free: {type: object, x-kubernetes-preserve-unknown-fields: true}
                  embedded:
                    type: object
                    x-kubernetes-embedded-resource: true
                    x-kubernetes-preserve-unknown-fields: true
                  entries:
                    type: array
                    x-kubernetes-list-type: map
                    x-kubernetes-list-map-keys: [name, protocol]
                    items:
                      type: object
                      required: [name]
                      x-kubernetes-validations: [{rule: "has(self.protocol)"}]
                      properties: {name: {type: string}, protocol: {type: string, default: TCP}}
- - *definition
  - apiVersion: $NAME.example.com/v1
    kind: Widget
    spec:
      text: a
      link: /a
      choices: [a]
      set: [a]
      labels: {a: b}
      free: {a: [{a: b}]}
      embedded: {apiVersion: v1, kind: ConfigMap, metadata: {name: a, labels: {a: b}, finalizers: [example.com/a]}}
      entries: [{name: a}]
