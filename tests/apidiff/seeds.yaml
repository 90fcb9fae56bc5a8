# Valid objects. Each is mutated for `create`. It is then stored, and mutated for `update` and `apply`.
#   name     Distinguishes several seeds of one kind.
#   ops      Replaces the three operations above. `resize` and similar names are PUTs to that subresource.
#   focus    A regular expression for the paths to mutate. Default: all.
#   status   Is mutated for `status`. It is then stored, and mutated again for `transition`.
#   weight   The seed's share of the number of cases.
#   await    Fields that the stored object must have before the mutations begin.
#   scale    A Scale that is mutated and PUT to the stored object.
#   posts    Bodies that are mutated and POSTed to a subresource of the stored object.
# The default name of a stored object is "seed".

fixtures:
- {apiVersion: v1, kind: Namespace, metadata: {name: apidiff}}
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: apidiff}}
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: default}}
- {apiVersion: v1, kind: Pod, metadata: {name: unbound}, spec: {schedulerName: nobody, containers: [{name: c, image: "example.com/app:1"}]}}
- {apiVersion: v1, kind: Node, metadata: {name: apidiff-node}, spec: {unschedulable: true}}
- {apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: apidiff}, value: 5}
- {apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: apidiff}, handler: runc}
- apiVersion: storage.k8s.io/v1
  kind: StorageClass
  metadata: {name: apidiff, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
  provisioner: csi.example.com
  allowVolumeExpansion: true
- apiVersion: v1
  kind: PersistentVolume
  metadata: {name: apidiff-bound}
  spec: {accessModes: [ReadWriteOnce], capacity: {storage: 2Gi}, storageClassName: apidiff, csi: {driver: csi.example.com, volumeHandle: bound}}
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: gadgets.apidiff.example.com}
  spec:
    group: apidiff.example.com
    scope: Namespaced
    names: {plural: gadgets, kind: Gadget}
    versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}, scale: {specReplicasPath: .spec.replicas, statusReplicasPath: .status.replicas}}
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec:
              type: object
              required: [mode]
              x-kubernetes-validations:
              - {rule: "!has(self.max) || self.replicas <= self.max", message: too many, fieldPath: .replicas}
              properties:
                mode: {type: string, enum: [Fast, Slow]}
                replicas: {type: integer, format: int32, minimum: 0, default: 1}
                max: {type: integer, format: int64, maximum: 100, exclusiveMaximum: true}
                ratio: {type: number, multipleOf: 0.5}
                id: {type: string, maxLength: 20, x-kubernetes-validations: [{rule: self == oldSelf, messageExpression: "'was ' + oldSelf"}]}
                word: {type: string, pattern: "^[a-z]+$", minLength: 2}
                ip: {type: string, format: ipv4}
                cidr: {type: string, format: cidr}
                host: {type: string, format: hostname}
                uid: {type: string, format: uuid}
                since: {type: string, format: date-time}
                blob: {type: string, format: byte}
                maybe: {type: string, nullable: true, default: perhaps}
                port: {x-kubernetes-int-or-string: true}
                free: {type: object, x-kubernetes-preserve-unknown-fields: true}
                tags: {type: array, maxItems: 5, x-kubernetes-list-type: set, items: {type: string}}
                limits: {type: object, maxProperties: 3, additionalProperties: {type: integer}}
                either: {type: object, properties: {a: {type: string}, b: {type: string}}, oneOf: [{required: [a]}, {required: [b]}]}
                ports:
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [name]
                  items: {type: object, required: [name], properties: {name: {type: string}, protocol: {type: string, default: TCP}}}
            status: {type: object, properties: {replicas: {type: integer}, phase: {type: string, enum: [Up, Down]}}}

parts:
- &labels {app: a}
- &selector {matchLabels: *labels}
- &container {name: app, image: "example.com/app:1"}
- &template {metadata: {labels: *labels}, spec: {containers: [*container], schedulerName: nobody}}
- &once {spec: {containers: [*container], restartPolicy: Never, schedulerName: nobody}}
- &when "2020-01-02T03:04:05Z"
- &condition {type: Sample, status: "True", reason: Because, message: m, lastTransitionTime: *when}
- &scale {apiVersion: autoscaling/v1, kind: Scale, spec: {replicas: 2}}
- &claim {accessModes: [ReadWriteOnce], resources: {requests: {storage: 2Gi}}}
- &rule {apiGroups: [unused.example.com], apiVersions: [v1], resources: [widgets], operations: [CREATE]}
- &hook {name: hook.example.com, admissionReviewVersions: [v1], sideEffects: None, rules: [*rule], clientConfig: {url: "https://127.0.0.1:1/"}}
- &devices {devices: {requests: [{name: one, exactly: {deviceClassName: gpu}}]}}
- &attributes {resourceAttributes: {verb: get, resource: pods, namespace: apidiff}}
- &sized {requests: {cpu: 100m, memory: 64Mi}, limits: {cpu: 200m, memory: 128Mi}}

seeds:
- weight: 14
  ops: [create]
  object:
    apiVersion: v1
    kind: Pod
    metadata: {labels: *labels}
    spec:
      containers: [*container]
      volumes: [{name: data, emptyDir: {}}]
      resourceClaims: [{name: gpu, resourceClaimName: gpu}]
- name: stored
  weight: 2
  ops: [update, apply, ephemeralcontainers]
  object:
    apiVersion: v1
    kind: Pod
    metadata: {labels: *labels}
    spec:
      schedulerName: nobody
      automountServiceAccountToken: false
      activeDeadlineSeconds: 70000
      containers: [{<<: *container, resources: *sized}]
      volumes: [{name: data, emptyDir: {}}]
- name: running
  weight: 2
  ops: [resize]
  focus: status|spec\.(resources|(initC|c)ontainers\[\d\]\.(resources|resizePolicy|image))
  object:
    apiVersion: v1
    kind: Pod
    spec:
      nodeName: apidiff-node
      automountServiceAccountToken: false
      tolerations: [{operator: Exists}]
      initContainers: [{name: side, image: "example.com/side:1", restartPolicy: Always, resources: *sized}]
      containers: [{<<: *container, resources: *sized}]
  status:
    phase: Running
    qosClass: Burstable
    containerStatuses: [{<<: *container, imageID: i, ready: true, restartCount: 1, resources: *sized, state: {running: {startedAt: *when}}}]
- name: finished
  ops: []
  focus: status\.(phase|containerStatuses\[0\]\.(state|restartCount)|podIP|nominated)
  object: {apiVersion: v1, kind: Pod, spec: {schedulerName: nobody, automountServiceAccountToken: false, restartPolicy: Never, containers: [*container]}}
  status:
    phase: Succeeded
    qosClass: BestEffort
    containerStatuses: [{<<: *container, imageID: i, ready: false, restartCount: 0, state: {terminated: {exitCode: 0}}}]
- name: gated
  ops: [update]
  focus: spec\.(schedulingGates|nodeSelector|affinity\.nodeAffinity|nodeName|tolerations)
  object:
    apiVersion: v1
    kind: Pod
    spec:
      automountServiceAccountToken: false
      containers: [*container]
      schedulingGates: [{name: example.com/a}, {name: example.com/b}]
      nodeSelector: {disk: ssd}
      affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [{key: zone, operator: In, values: [a]}]}]}}}
- name: unbound
  ops: []
  object: {apiVersion: v1, kind: Pod, spec: {schedulerName: nobody, containers: [*container]}}
  posts:
    binding: {apiVersion: v1, kind: Binding, target: {kind: Node, name: apidiff-node}}
    eviction: {apiVersion: policy/v1, kind: Eviction}
- name: host
  ops: [create]
  focus: spec\.(host|dns|share|securityContext\.(sysctls|windowsOptions)|containers\[0\]\.ports)
  object: {apiVersion: v1, kind: Pod, spec: {hostNetwork: true, hostPID: true, containers: [{<<: *container, ports: [{containerPort: 80}]}]}}
- name: userns
  ops: [create]
  focus: spec\.(host|containers\[0\]\.(securityContext|volumeDevices|volumeMounts))
  object: {apiVersion: v1, kind: Pod, spec: {hostUsers: false, volumes: [{name: data, persistentVolumeClaim: {claimName: c}}], containers: [{<<: *container, securityContext: {allowPrivilegeEscalation: false}}]}}
- name: windows
  ops: [create]
  focus: spec\.(host|share|resources|securityContext|containers\[0\]\.(securityContext|resizePolicy))
  object: {apiVersion: v1, kind: Pod, spec: {os: {name: windows}, containers: [*container]}}
- name: sized
  ops: [create]
  focus: spec\.(resources|overhead|(initC|c)ontainers\[\d\]\.(resources|resizePolicy|restartPolicy|\w+Probe|lifecycle))
  object:
    apiVersion: v1
    kind: Pod
    spec:
      resources: {requests: {cpu: "1"}, limits: {cpu: "2", memory: 1Gi}}
      initContainers: [{name: side, image: "example.com/side:1", restartPolicy: Always}]
      containers: [{<<: *container, resources: *sized}]
- {ops: [create], object: {apiVersion: v1, kind: Binding, metadata: {name: unbound}, target: {kind: Node, name: apidiff-node}}}
- object: {apiVersion: v1, kind: PodTemplate, template: *template}
- object: {apiVersion: v1, kind: ReplicationController, spec: {replicas: 0, selector: *labels, template: *template}}
  status: &replicated {replicas: 3, fullyLabeledReplicas: 3, readyReplicas: 2, availableReplicas: 2, observedGeneration: 1}
  scale: *scale
- object: {apiVersion: v1, kind: ConfigMap, data: {a: b}, binaryData: {c: ZA==}}
- {name: immutable, ops: [update], focus: "(?!metadata)", object: {apiVersion: v1, kind: ConfigMap, immutable: true, data: {a: b}}}
- object: {apiVersion: v1, kind: Secret, data: {a: Yg==}}
- {name: tls, focus: "(?!metadata)", object: {apiVersion: v1, kind: Secret, type: kubernetes.io/tls, data: {tls.crt: "", tls.key: ""}}}
- {name: docker, focus: "(?!metadata)", object: {apiVersion: v1, kind: Secret, type: kubernetes.io/dockerconfigjson, immutable: true, data: {.dockerconfigjson: e30=}}}
- object: {apiVersion: v1, kind: Endpoints, subsets: [{addresses: [{ip: 192.0.2.9}], ports: [{name: a, port: 80}]}]}
- object: {apiVersion: v1, kind: Event, involvedObject: {kind: Pod, name: a, namespace: apidiff}, reason: Because, message: m, type: Normal}
- object:
    {apiVersion: events.k8s.io/v1, kind: Event, regarding: {kind: Pod, name: a, namespace: apidiff}, eventTime: "2020-01-02T03:04:05.000000Z",
     reason: Because, action: Act, note: m, type: Normal, reportingController: example.com/a, reportingInstance: a}
- object:
    apiVersion: v1
    kind: LimitRange
    spec: {limits: [{type: Container, min: {cpu: 100m}, max: {cpu: "4"}, default: {cpu: "1"}}, {type: PersistentVolumeClaim, min: {storage: 1Gi}}]}
- object: {apiVersion: v1, kind: Namespace}
  ops: [create, update, apply, finalize]
  status: {phase: Active}
- object: {apiVersion: v1, kind: Node, spec: {providerID: "example://a", podCIDR: 203.0.113.0/24, unschedulable: true}}
  expires: true  # It is stored again for each operation, because it becomes unreachable within a minute.
  status: {capacity: {cpu: "2"}, addresses: [{type: InternalIP, address: 127.0.0.9}]}
- object: {apiVersion: v1, kind: PersistentVolumeClaim, spec: {<<: *claim, storageClassName: ""}}
  status: {phase: Pending}
- name: bound
  ops: [update]
  focus: spec|metadata\.annotations
  object: {apiVersion: v1, kind: PersistentVolumeClaim, spec: {<<: *claim, storageClassName: apidiff, volumeName: apidiff-bound}}
  await: {status: {phase: Bound}}
- weight: 2
  object: {apiVersion: v1, kind: PersistentVolume, spec: {accessModes: [ReadWriteMany], capacity: {storage: 1Gi}, csi: {driver: csi.example.com, volumeHandle: h}}}
  status: {phase: Available}
- object: {apiVersion: v1, kind: ResourceQuota, spec: {hard: {pods: "100"}, scopes: [Terminating]}}
  status: {hard: {pods: "100"}, used: {pods: "0"}}
- object: {apiVersion: v1, kind: ServiceAccount}
  posts:
    token: {apiVersion: authentication.k8s.io/v1, kind: TokenRequest, spec: {audiences: [a]}}
- object: {apiVersion: v1, kind: Service, spec: {clusterIP: 10.96.0.71, selector: *labels, ports: [{name: a, port: 80}]}}
  status: {loadBalancer: {}}
- {name: headless, focus: spec, object: {apiVersion: v1, kind: Service, spec: {clusterIP: None}}}
- {name: external, focus: spec, object: {apiVersion: v1, kind: Service, spec: {type: ExternalName, externalName: a.example.com}}}
- {name: nodeport, focus: spec, object: {apiVersion: v1, kind: Service, spec: {type: NodePort, clusterIP: 10.96.0.72, ports: [{name: a, port: 80, nodePort: 30072}]}}}
- name: balancer
  focus: spec|status|metadata\.annotations
  object:
    apiVersion: v1
    kind: Service
    spec: {type: LoadBalancer, loadBalancerClass: example.com/none, clusterIP: 10.96.0.73, externalTrafficPolicy: Local, healthCheckNodePort: 30074, ports: [{name: a, port: 80, nodePort: 30073}]}
  status: {loadBalancer: {ingress: [{ip: 192.0.2.9}]}}

- object: {apiVersion: apps/v1, kind: ControllerRevision, revision: 2, data: {b: 2}}
- object: {apiVersion: apps/v1, kind: DaemonSet, spec: {selector: *selector, template: {metadata: {labels: *labels}, spec: {containers: [*container], nodeSelector: {nowhere: a}}}}}
  status: {currentNumberScheduled: 2, numberMisscheduled: 0, desiredNumberScheduled: 2, numberReady: 2}
- weight: 3
  object: {apiVersion: apps/v1, kind: Deployment, spec: {replicas: 0, selector: *selector, template: *template}}
  status: {replicas: 3, updatedReplicas: 3, readyReplicas: 2, availableReplicas: 2, collisionCount: 2}
  scale: *scale
- object: {apiVersion: apps/v1, kind: ReplicaSet, spec: {replicas: 0, selector: *selector, template: *template}}
  status: *replicated
  scale: *scale
- weight: 2
  object: {apiVersion: apps/v1, kind: StatefulSet, spec: {replicas: 0, serviceName: a, selector: *selector, template: *template, volumeClaimTemplates: [{metadata: {name: data}, spec: *claim}]}}
  status: {replicas: 3, readyReplicas: 2, availableReplicas: 2, collisionCount: 2}
  scale: *scale

- weight: 2
  object: {apiVersion: batch/v1, kind: Job, spec: {managedBy: example.com/nobody, template: *once}}
  status: {active: 1, startTime: *when}
- name: indexed
  focus: status|spec\.(?!template)
  object: {apiVersion: batch/v1, kind: Job, spec: {managedBy: example.com/nobody, completionMode: Indexed, completions: 5, parallelism: 5, backoffLimitPerIndex: 1, template: *once}}
  status:
    {succeeded: 5, completedIndexes: 0-4, startTime: *when, completionTime: "2020-01-02T04:00:00Z",
     conditions: [{type: SuccessCriteriaMet, status: "True"}, {type: Complete, status: "True"}]}
- name: suspended
  ops: [update]
  focus: spec\.template\.(metadata\.(labels|annotations)|spec\.(\w+$|nodeSelector|tolerations|schedulingGates|containers\[0\]\.(resources|image)))
  object: {apiVersion: batch/v1, kind: Job, spec: {managedBy: example.com/nobody, suspend: true, template: *once}}
- weight: 2
  object: {apiVersion: batch/v1, kind: CronJob, spec: {schedule: 0 0 1 6 *, suspend: true, jobTemplate: {spec: {template: *once}}}}
  status: {lastScheduleTime: *when}

- object: {apiVersion: autoscaling/v1, kind: HorizontalPodAutoscaler, spec: &scaled {maxReplicas: 5, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: nosuch}}}
  status: &scaling {currentReplicas: 2, desiredReplicas: 2}
- weight: 2
  object: {apiVersion: autoscaling/v2, kind: HorizontalPodAutoscaler, spec: *scaled}
  status: *scaling
- object: {apiVersion: policy/v1, kind: PodDisruptionBudget, spec: {minAvailable: 2, selector: *selector}}
  status: {disruptionsAllowed: 0, currentHealthy: 2, desiredHealthy: 2, expectedPods: 2}
- object: {apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, value: 1000}
- object: {apiVersion: coordination.k8s.io/v1, kind: Lease, spec: {holderIdentity: a, leaseDurationSeconds: 15}}
- object: {apiVersion: node.k8s.io/v1, kind: RuntimeClass, handler: runc}
- object:
    apiVersion: certificates.k8s.io/v1
    kind: CertificateSigningRequest
    spec:
      signerName: example.com/nobody
      usages: [client auth]
      request: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlITU1IUUNBUUF3RWpFUU1BNEdBMVVFQXd3SFlYQnBaR2xtWmpCWk1CTUdCeXFHU000OUFnRUdDQ3FHU000OQpBd0VIQTBJQUJDb09oeGF2dTF5ejNrSmRLRVRBUWQ1TFNRVVF5dDFSSzNCUGJ1VDlaZEFGYjRuSDAyMndyTjRuCms1WUNiWXgyZkhaWFMvRlBXOEdzZFBCL1JWd0pBa0tnQURBS0JnZ3Foa2pPUFFRREFnTklBREJGQWlCYjRBT3kKZ0gwZVBYS2hhaEZSZ0tzWUZpdklSNElPd2pUT3EzaHJFb0pxL3dJaEFOaURZNVVnL0JWNlgrWjYyTTRYOEw2NQozTllYdm5xYk1kcW0vV2VKMUx1YgotLS0tLUVORCBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0K
  ops: [create, update, approval]
  status: {conditions: [{<<: *condition, lastUpdateTime: "2099-01-01T00:00:00Z"}]}  # A controller would delete an old object.

- object: {apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, endpoints: [{addresses: [192.0.2.9]}], ports: [{name: a, port: 80}]}
- {name: six, focus: 'address|endpoints\[0\]\.addresses', object: {apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv6, endpoints: [{addresses: ["2001:db8::9"]}]}}
- {name: named, focus: 'address|endpoints\[0\]\.addresses', object: {apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: FQDN, endpoints: [{addresses: [a.example.com]}]}}
- object:
    apiVersion: networking.k8s.io/v1
    kind: Ingress
    spec: {rules: [{host: a.example.com, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: a, port: {number: 80}}}}]}}]}
  status: {loadBalancer: {}}
- object: {apiVersion: networking.k8s.io/v1, kind: IngressClass, spec: {controller: example.com/a}}
- object: {apiVersion: networking.k8s.io/v1, kind: IPAddress, metadata: {name: 192.0.2.9}, spec: {parentRef: {group: example.com, resource: widgets, name: a}}}
- object: {apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, spec: {podSelector: *selector}}
- object: {apiVersion: networking.k8s.io/v1, kind: ServiceCIDR, spec: {cidrs: [203.0.113.0/24]}}
  status: {conditions: [*condition]}

- object: {apiVersion: rbac.authorization.k8s.io/v1, kind: Role, rules: &rules [{apiGroups: [""], resources: [pods], verbs: [list]}]}
- object: {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, rules: *rules}
- object:
    apiVersion: rbac.authorization.k8s.io/v1
    kind: RoleBinding
    roleRef: &view {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
    subjects: &subjects [{kind: User, name: a}, {kind: ServiceAccount, name: a, namespace: apidiff}]
- object: {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding, roleRef: *view, subjects: *subjects}
- object: {apiVersion: authentication.k8s.io/v1, kind: SelfSubjectReview}
- object: {apiVersion: authentication.k8s.io/v1, kind: TokenReview, spec: {token: a}}
- object: {apiVersion: authorization.k8s.io/v1, kind: SubjectAccessReview, spec: {user: a, <<: *attributes}}
- object: {apiVersion: authorization.k8s.io/v1, kind: LocalSubjectAccessReview, spec: {user: a, <<: *attributes}}
- object: {apiVersion: authorization.k8s.io/v1, kind: SelfSubjectAccessReview, spec: *attributes}
- object: {apiVersion: authorization.k8s.io/v1, kind: SelfSubjectRulesReview, spec: {namespace: apidiff}}

- object: {apiVersion: storage.k8s.io/v1, kind: CSIDriver, spec: {}}
- object: {apiVersion: storage.k8s.io/v1, kind: CSINode, spec: {drivers: [{name: csi.example.com, nodeID: a, allocatable: {count: 3}}]}}
- object: {apiVersion: storage.k8s.io/v1, kind: CSIStorageCapacity, storageClassName: a}
- object: {apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: example.com/a}
- object: {apiVersion: storage.k8s.io/v1, kind: VolumeAttachment, spec: {attacher: csi.example.com, nodeName: a, source: {persistentVolumeName: a}}}
  status: {attached: false}
- object: {apiVersion: storage.k8s.io/v1, kind: VolumeAttributesClass, driverName: a.example.com, parameters: {a: b}}

- object: {apiVersion: admissionregistration.k8s.io/v1, kind: MutatingWebhookConfiguration, webhooks: [*hook]}
  ops: [create, apply]
- object: {apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, webhooks: [*hook]}
- object: {apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicy, spec: {matchConstraints: {resourceRules: [*rule]}, validations: [{expression: "1 < 2"}]}}
  status: {observedGeneration: 1}
- object: {apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicyBinding, spec: {policyName: nosuch, validationActions: [Warn]}}
- object:
    apiVersion: admissionregistration.k8s.io/v1
    kind: MutatingAdmissionPolicy
    spec: {matchConstraints: {resourceRules: [*rule]}, reinvocationPolicy: Never, mutations: [{patchType: ApplyConfiguration, applyConfiguration: {expression: "Object{}"}}]}
- object: {apiVersion: admissionregistration.k8s.io/v1, kind: MutatingAdmissionPolicyBinding, spec: {policyName: nosuch}}
- weight: 3
  object:
    apiVersion: apiextensions.k8s.io/v1
    kind: CustomResourceDefinition
    metadata: {name: widgets.seed.example.com}
    spec:
      group: seed.example.com
      scope: Namespaced
      names: {plural: widgets, kind: Widget}
      versions:
      - name: v1
        served: true
        storage: true
        schema: {openAPIV3Schema: {type: object, properties: {spec: {type: object, properties: {size: {type: integer}, list: {type: array, items: {type: string}}, word: {type: string}}}}}}
  status: {acceptedNames: {plural: widgets, kind: Widget}, storedVersions: [v1]}
- object:
    apiVersion: apiregistration.k8s.io/v1
    kind: APIService
    metadata: {name: v1.local.example.com}
    spec: {group: local.example.com, version: v1, groupPriorityMinimum: 100, versionPriority: 10}
  status: {conditions: [*condition]}
- object:
    apiVersion: flowcontrol.apiserver.k8s.io/v1
    kind: FlowSchema
    spec:
      priorityLevelConfiguration: {name: global-default}
      rules: [{subjects: [{kind: User, user: {name: nobody}}], resourceRules: [{verbs: [list], apiGroups: [""], resources: [pods], namespaces: [a]}]}]
  status: {conditions: [*condition]}
- object: {apiVersion: flowcontrol.apiserver.k8s.io/v1, kind: PriorityLevelConfiguration, spec: {type: Limited, limited: {limitResponse: {type: Queue, queuing: {}}}}}
  status: {conditions: [*condition]}

- object: {apiVersion: resource.k8s.io/v1, kind: DeviceClass, spec: {}}
- object: {apiVersion: resource.k8s.io/v1, kind: ResourceClaim, spec: *devices}
  status:
    allocation: {devices: {results: [{request: one, driver: gpu.example.com, pool: a, device: a}]}}
    reservedFor: [{apiGroup: example.com, resource: widgets, name: a, uid: 00000000-0000-4000-8000-000000000009}]
    devices: [{driver: gpu.example.com, pool: a, device: a}]
- object: {apiVersion: resource.k8s.io/v1, kind: ResourceClaimTemplate, spec: {spec: *devices}}
- object: {apiVersion: resource.k8s.io/v1, kind: ResourceSlice, spec: {driver: gpu.example.com, nodeName: apidiff-node, pool: {name: a, generation: 2, resourceSliceCount: 2}, devices: [{name: a}]}}

- object: {apiVersion: apidiff.example.com/v1, kind: Gadget, spec: {mode: Fast, id: a, max: 10}}
  status: {replicas: 1, phase: Up}
  scale: *scale
