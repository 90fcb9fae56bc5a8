# Plausible values, which schemas do not describe. A key is Type.field or a field name alone.
# Addresses are from the documentation ranges. No server connects to them.

skip: [ObjectMeta.resourceVersion, ObjectMeta.managedFields]

# Valid values of leaves. The first is used to add a missing field.
fields:
  ObjectMeta.generateName: [generated-]
  ObjectMeta.finalizers: [example.com/hold, orphan, foregroundDeletion, kubernetes, unqualified]
  uid: [00000000-0000-4000-8000-000000000001, 00000000-0000-4000-8000-000000000002]
  shareID: [00000000-0000-4000-8000-000000000003]
  apiVersion: [v1, apps/v1, a/b/c]
  apiGroup: [example.com, apps]
  kind: [Widget, ConfigMap]
  Subject.kind: [User, Group, ServiceAccount]
  Subject.apiGroup: [rbac.authorization.k8s.io]
  RoleRef.kind: [ClusterRole, Role]
  namespace: [apidiff, default]
  ip: [192.0.2.10, "2001:db8::10"]
  hostIP: [192.0.2.10, "2001:db8::10"]
  podIP: [192.0.2.10, "2001:db8::10"]
  addresses: [192.0.2.10, "2001:db8::10", host.example.com]
  address: [192.0.2.10, host.example.com]
  nameservers: [192.0.2.53]
  externalIPs: [192.0.2.10, "2001:db8::10"]
  loadBalancerIP: [192.0.2.10]
  clusterIP: [10.96.0.77, None, 192.0.2.10]
  clusterIPs: [10.96.0.77, None, 192.0.2.10]
  cidr: [192.0.2.0/24, "2001:db8::/64"]
  cidrs: [198.51.100.0/24, "2001:db8::/112"]
  except: [192.0.2.0/28]
  ips: [192.0.2.10/24]
  podCIDR: [198.51.100.0/24]
  podCIDRs: [198.51.100.0/24, "2001:db8::/64"]
  loadBalancerSourceRanges: [192.0.2.0/24, " 192.0.2.0/24 "]
  loadBalancerClass: [example.com/other]
  externalName: [db.example.com, db.example.com.]
  trafficDistribution: [PreferSameZone, PreferSameNode, PreferClose]
  ipMode: [VIP, Proxy]
  nodePort: [30777]
  healthCheckNodePort: [30778]
  appProtocol: [http, kubernetes.io/h2c]
  searches: [example.com, ., _srv.example.com]
  host: [www.example.com, "*.example.com", 192.0.2.10]
  hosts: [www.example.com, "*.example.com"]
  image: [example.com/app:2, example.com/app, "example.com/app:latest", "example.com/app@sha256:0000000000000000000000000000000000000000000000000000000000000000"]
  reference: [example.com/data:2, example.com/data]
  path: [/path, /a//b, /a/../b]
  KeyToPath.path: [file, ..data]
  DownwardAPIVolumeFile.path: [file, ..data]
  ServiceAccountTokenProjection.path: [token]
  ClusterTrustBundleProjection.path: [bundle]
  FileKeySelector.path: [env]
  FileKeySelector.volumeName: [data]
  mountPath: [/mnt/sample]
  devicePath: [/dev/sample]
  subPathExpr: [$(A)]
  mode: [420, 511, 512]
  defaultMode: [420, 511, 512]
  medium: [Memory, HugePages, HugePages-2Mi]
  expirationSeconds: [3600, 599, 600]
  maxExpirationSeconds: [86400]
  nodeAllocatableUpdatePeriodSeconds: [60]
  ObjectFieldSelector.fieldPath: [metadata.name, metadata.labels, "metadata.labels['a']", "metadata.annotations['A/b']", spec.nodeName, spec.host, status.podIPs, status.hostIPs, status.phase, metadata.uid]
  ResourceFieldSelector.resource: [limits.cpu, requests.memory, limits.hugepages-2Mi, requests.ephemeral-storage]
  containerName: [app]
  container: [app]
  targetContainerName: [app]
  VolumeMount.name: [data]
  ResourceClaim.name: [gpu]
  ContainerResizePolicy.resourceName: [cpu, memory]
  ContainerResizePolicy.restartPolicy: [NotRequired, RestartContainer]
  Container.restartPolicy: [Always, Never, OnFailure]
  EphemeralContainer.restartPolicy: [Always, Never]
  ContainerRestartRule.action: [Restart, RestartAllContainers]
  operator: [In, NotIn, Exists, DoesNotExist]
  Toleration.operator: [Equal, Exists, Lt, Gt]
  recursiveReadOnly: [Disabled, IfPossible, Enabled]
  seLinuxChangePolicy: [Recursive, MountOption]
  PodOS.name: [linux, windows]
  Sysctl.name: [kernel.shm_rmid_forced, net/ipv4/ip_forward]
  add: [NET_ADMIN, CAP_SYS_ADMIN, ALL]
  priorityClassName: [apidiff, system-node-critical]
  runtimeClassName: [apidiff]
  serviceAccountName: [default, apidiff]
  serviceAccount: [default, apidiff]
  nodeName: [apidiff-node]
  topologyKey: [topology.kubernetes.io/zone, failure-domain.beta.kubernetes.io/zone]
  NodeSelectorRequirement.key: [zone, beta.kubernetes.io/arch, metadata.name]
  matchLabelKeys: [app, tier]
  mismatchLabelKeys: [tier, app]
  conditionType: [example.com/ready]
  runAsUserName: ['DOMAIN\user', 'a\b\c']
  status: ["True", "False", Unknown]
  reason: [Because]
  error: [example.com/Error]
  JobCondition.type: [Suspended, Complete, Failed, FailureTarget, SuccessCriteriaMet]
  CertificateSigningRequestCondition.type: [Approved, Denied, Failed]
  CustomResourceDefinitionCondition.type: [Established]
  LimitRangeItem.type: [Container, Pod, PersistentVolumeClaim, example.com/type]
  Secret.type: [Opaque, kubernetes.io/tls, kubernetes.io/basic-auth, kubernetes.io/ssh-auth, kubernetes.io/dockercfg, kubernetes.io/dockerconfigjson, kubernetes.io/service-account-token, bootstrap.kubernetes.io/token]
  Event.type: [Normal, Warning]
  accessModes: [ReadWriteOnce]
  storageClassName: [apidiff, other]
  driver: [csi.example.com, CSI.Example.com]
  driverName: [csi.example.com]
  signerName: [example.com/signer, kubernetes.io/kube-apiserver-client, kubernetes.io/kubelet-serving, kubernetes.io/legacy-unknown]
  fsGroupPolicy: [File, None, ReadWriteOnceWithFSType]
  volumeLifecycleModes: [Persistent, Ephemeral]
  schedule: ["*/5 * * * *", "@hourly", "@every 1h", "TZ=UTC 0 0 * * *", "0 0 30 2 *", "0 0 * * 7", "0 0 ? JAN MON-FRI", "* * * * * *", "5-1 * * * *"]
  timeZone: [Europe/Berlin, UTC, Local, europe/berlin, Etc/GMT+1]
  managedBy: [example.com/other, kubernetes.io/job-controller]
  succeededIndexes: ["0", 0-1, "1,0", "9"]
  completedIndexes: ["0", 0-1, "1,0", "9"]
  failedIndexes: ["1", "0", "9"]
  selectPolicy: [Max, Min, Disabled]
  HPAScalingPolicy.type: [Pods, Percent]
  MetricTarget.type: [AverageValue, Utilization, Value]
  MetricSpec.type: [Resource, Pods, Object, External, ContainerResource]
  IngressClassParametersReference.scope: [Cluster, Namespace]
  controller: [example.com/controller]
  verbs: [get, "*"]
  nonResourceURLs: [/healthz, /a/*, /a*/b]
  resources: [widgets, widgets/status, "*/*", "*/status"]
  apiGroups: [example.com]
  apiVersions: [v1]
  scope: [Namespaced, Cluster, "*"]
  admissionReviewVersions: [v1, v1beta1, v2]
  conversionReviewVersions: [v1, v1beta1, v2]
  url: ["https://127.0.0.1:1/hook", "http://127.0.0.1:1/", "https://u:p@127.0.0.1:1/", "https://127.0.0.1:1/?q=1", "https://127.0.0.1:1/#f"]
  parameterNotFoundAction: [Allow, Deny]
  expression: ["true", "object.metadata.name == 'a'", "1 +", "'text'", "nosuch.field", "request.userInfo.username != ''", "params.x == 1", "variables.nosuch"]
  CELDeviceSelector.expression: ["device.driver == 'a'", "device.attributes['a'].b == 1", "1 +", "'text'", device.nosuch]
  messageExpression: ["'text'", "1", "1 +"]
  valueExpression: ["'text'", "null", "1"]
  Validation.reason: [Invalid, Forbidden, Unauthorized, RequestEntityTooLarge]
  ValidationRule.rule: ["true", "self == oldSelf", "self.nosuch", "1 +", "1"]
  ValidationRule.fieldPath: [.size, .nosuch]
  JSONSchemaProps.type: [string, integer, number, boolean, object, array, "null"]
  JSONSchemaProps.format: [date-time, int32, byte, nosuch]
  JSONSchemaProps.pattern: [^a+$, "(", "(?=a)", '\pL']
  x-kubernetes-list-type: [atomic, set, map]
  x-kubernetes-map-type: [atomic, granular]
  CustomResourceColumnDefinition.type: [string, integer, date]
  CustomResourceColumnDefinition.format: [int32, date-time]
  CustomResourceConversion.strategy: [None, Webhook]
  jsonPath: [.spec.size, .metadata.name, ".spec.list[0]", ".spec["]
  labelSelectorPath: [.status.selector]
  LeaseSpec.strategy: [OldestEmulationVersion, example.com/strategy]
  matchAttribute: [example.com/numa]
  distinctAttribute: [example.com/numa]
  extendedResourceName: [example.com/gpu]
  requests: [one]
  DeviceAttribute.version: [1.2.3, "1.2"]
  DeviceAttribute.versions: [1.2.3]
  DeviceTaint.effect: [NoSchedule, NoExecute, None]
  FlowDistinguisherMethod.type: [ByUser, ByNamespace]
  PriorityLevelConfigurationSpec.type: [Limited, Exempt]
  LimitResponse.type: [Queue, Reject]
  propagationPolicy: [Background, Foreground, Orphan]
  dryRun: [All]

# Valid keys of maps.
keys:
  <resources>: [cpu, memory, storage, ephemeral-storage, hugepages-2Mi, example.com/gpu, pods]
  <other>: [key]
  hard: [pods, cpu, requests.cpu, limits.memory, count/widgets.example.com, requests.example.com/gpu, services.nodeports, nosuch]
  allocatedResourceStatuses: [storage]
  nodeSelector: [zone, beta.kubernetes.io/os, node-role.kubernetes.io/master]
  annotations: [key, kubernetes.io/config.mirror, controller.kubernetes.io/pod-deletion-cost, scheduler.alpha.kubernetes.io/tolerations,
    scheduler.alpha.kubernetes.io/critical-pod, seccomp.security.alpha.kubernetes.io/pod, container.apparmor.security.beta.kubernetes.io/app,
    kubernetes.io/ingress.class, service.kubernetes.io/topology-aware-hints, service.beta.kubernetes.io/load-balancer-source-ranges,
    volume.beta.kubernetes.io/storage-class, kubernetes.io/enforce-mountable-secrets, scheduler.alpha.kubernetes.io/preferAvoidPods]
  labels: [key, pod-security.kubernetes.io/enforce, kubernetes.io/metadata.name]

# Valid samples of objects, for types whose required fields alone are not valid.
objects:
  OwnerReference: {apiVersion: example.com/v1, kind: Owner, name: owner, uid: 00000000-0000-4000-8000-000000000001}
  LabelSelector: {matchLabels: {app: a}}
  LabelSelectorRequirement: {key: app, operator: In, values: [a]}
  FieldSelectorRequirement: {key: a, operator: In, values: [a]}
  LocalObjectReference: {name: sample}
  SecretReference: {name: sample, namespace: apidiff}
  ObjectReference: {name: sample, namespace: apidiff}
  TypedLocalObjectReference: {apiGroup: example.com, kind: Widget, name: sample}
  TypedObjectReference: {apiGroup: example.com, kind: Widget, name: sample}
  Condition: {type: Sample, status: "True", reason: Because, message: m, lastTransitionTime: "2020-01-02T03:04:05Z"}
  Container: {name: extra, image: "example.com/extra:1"}
  EphemeralContainer: {name: debug, image: "example.com/debug:1"}
  EnvVar: {name: A}
  EnvVarSource: {fieldRef: {fieldPath: metadata.name}}
  EnvFromSource: {configMapRef: {name: sample}}
  ConfigMapEnvSource: &named {name: sample}
  SecretEnvSource: *named
  ConfigMapVolumeSource: *named
  ConfigMapProjection: *named
  SecretProjection: *named
  PodDNSConfigOption: *named
  ConfigMapKeySelector: {name: sample, key: key}
  SecretKeySelector: {name: sample, key: key}
  SecretVolumeSource: {secretName: sample}
  Probe: {tcpSocket: {port: 80}}
  LifecycleHandler: {exec: {command: ["true"]}}
  ExecAction: {command: ["true"]}
  ContainerRestartRule: {action: Restart, exitCodes: {operator: In, values: [42]}}
  SeccompProfile: {type: Localhost, localhostProfile: profile}
  AppArmorProfile: {type: Localhost, localhostProfile: profile}
  Toleration: {key: key, operator: Equal, value: v, effect: NoExecute}
  DeviceToleration: {key: key, operator: Equal, value: v, effect: NoExecute}
  NodeSelectorTerm: {matchExpressions: [{key: zone, operator: In, values: [a]}]}
  NodeSelectorRequirement: {key: metadata.name, operator: In, values: [a]}
  PodAffinityTerm: {topologyKey: zone, labelSelector: {matchLabels: {peer: a}}}
  TopologySpreadConstraint: {maxSkew: 1, topologyKey: zone, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {peer: a}}}
  TopologySelectorTerm: {matchLabelExpressions: [{key: zone, values: [a]}]}
  PodResourceClaim: {name: other, resourceClaimName: sample}
  PodSpec.resources: {limits: {cpu: "2", memory: 1Gi}}
  Volume: {name: extra, emptyDir: {}}
  VolumeProjection: {configMap: {name: sample}}
  ClusterTrustBundleProjection: {name: sample, path: bundle}
  PodCertificateProjection: {signerName: example.com/signer, keyType: ED25519, credentialBundlePath: bundle}
  DownwardAPIVolumeFile: {path: file, fieldRef: {fieldPath: metadata.name}}
  ResourceFieldSelector: {containerName: app, resource: limits.cpu}
  EphemeralVolumeSource: {volumeClaimTemplate: {spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}}
  PersistentVolumeClaim: {metadata: {name: claim}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
  PersistentVolumeSpec: {accessModes: [ReadWriteOnce], csi: {driver: csi.example.com, volumeHandle: h}}
  ImageVolumeSource: {reference: "example.com/data:1"}
  FCVolumeSource: {targetWWNs: [w], lun: 1}
  FlockerVolumeSource: {datasetName: sample}
  ISCSIVolumeSource: &iscsi {targetPortal: "192.0.2.10:3260", iqn: "iqn.2020-01.com.example:a", lun: 1}
  ISCSIPersistentVolumeSource: *iscsi
  QuobyteVolumeSource: {registry: "host:1", volume: v}
  AzureDiskVolumeSource: {diskName: d, diskURI: "https://example.com/d.vhd"}
  ScaleIOVolumeSource: &scaleio {gateway: g, system: s, volumeName: v, secretRef: {name: sample}}
  ScaleIOPersistentVolumeSource: *scaleio
  StorageOSVolumeSource: {volumeName: v}
  StorageOSPersistentVolumeSource: {volumeName: v}
  VolumeNodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: zone, operator: In, values: [a]}]}]}}
  ServicePort: {name: extra, port: 81}
  EndpointPort: {name: extra, port: 81}
  LoadBalancerIngress: {ip: 192.0.2.10}
  IngressLoadBalancerIngress: {ip: 192.0.2.10}
  IngressBackend: {service: {name: sample, port: {number: 80}}}
  IngressServiceBackend: {name: sample, port: {number: 80}}
  HTTPIngressPath: {path: /extra, pathType: Exact, backend: {service: {name: sample, port: {number: 80}}}}
  NetworkPolicyPeer: {podSelector: {}}
  NetworkPolicyPort: {port: 1}
  PolicyRule: {apiGroups: [example.com], resources: [widgets], verbs: [get]}
  AggregationRule: {clusterRoleSelectors: [{matchLabels: {aggregate: a}}]}
  PodFailurePolicyRule: {action: FailJob, onExitCodes: {operator: In, values: [42]}}
  SuccessPolicyRule: {succeededCount: 1}
  MetricTarget: {type: AverageValue, averageValue: "1"}
  MetricSpec: {type: Resource, resource: {name: memory, target: {type: AverageValue, averageValue: "1"}}}
  HPAScalingRules: {policies: [{type: Pods, value: 1, periodSeconds: 60}]}
  ScopedResourceSelectorRequirement: {scopeName: PriorityClass, operator: In, values: [a]}
  RuleWithOperations: &rule {apiGroups: [unused.example.com], apiVersions: [v1], resources: [others], operations: [CREATE]}
  NamedRuleWithOperations: *rule
  ParamKind: {apiVersion: v1, kind: ConfigMap}
  ParamRef: {name: sample, parameterNotFoundAction: Deny}
  JSONPatch: {expression: "[JSONPatch{op: 'add', path: '/a', value: 1}]"}
  ServiceReference: {name: nosuch, namespace: apidiff}
  DeviceSelector: {cel: {expression: "device.driver == 'a'"}}
  DeviceRequest: {name: extra, exactly: {deviceClassName: sample}}
  DeviceConstraint: {matchAttribute: example.com/numa}
  DeviceClaimConfiguration: &opaque {opaque: {driver: gpu.example.com, parameters: {a: 1}}}
  DeviceClassConfiguration: *opaque
  DeviceAllocationConfiguration: {source: FromClaim, <<: *opaque}
  DeviceAttribute: {int: 1}
  NonResourcePolicyRule: {verbs: [get], nonResourceURLs: [/apidiff]}
  JSONSchemaProps: {type: string}
  WebhookConversion: {conversionReviewVersions: [v1], clientConfig: {url: "https://127.0.0.1:1/"}}
  CustomResourceSubresourceScale: {specReplicasPath: .spec.size, statusReplicasPath: .status.size}
  EventSeries: {count: 2, lastObservedTime: "2020-01-02T03:04:06.000000Z"}

# Unions. An added member replaces the others. `by` is the discriminator field.
unions:
  Volume: {except: [name]}
  VolumeProjection: {except: []}
  PersistentVolumeSpec: {except: [accessModes, capacity, claimRef, mountOptions, nodeAffinity, persistentVolumeReclaimPolicy, storageClassName, volumeAttributesClassName, volumeMode]}
  Probe: {of: [exec, httpGet, tcpSocket, grpc]}
  LifecycleHandler: {except: []}
  EnvVar: {of: [value, valueFrom]}
  EnvVarSource: {except: []}
  EnvFromSource: {except: [prefix]}
  DownwardAPIVolumeFile: {of: [fieldRef, resourceFieldRef]}
  PodResourceClaim: {except: [name]}
  ContainerState: {except: []}
  IngressBackend: {except: []}
  ServiceBackendPort: {except: []}
  NetworkPolicyPeer: {except: []}
  PodDisruptionBudgetSpec: {of: [minAvailable, maxUnavailable]}
  PodFailurePolicyRule: {except: [action]}
  MetricSpec: {except: [type], by: type}
  MetricStatus: {except: [type], by: type}
  Subject: {of: [user, group, serviceAccount], by: kind}
  WebhookClientConfig: {of: [url, service]}
  ParamRef: {of: [name, selector]}
  DeviceRequest: {except: [name]}
  DeviceConstraint: {except: [requests]}
  DeviceAttribute: {except: []}
  ResourceSliceSpec: {of: [nodeName, nodeSelector, allNodes, perDeviceNodeSelection]}
  VolumeAttachmentSource: {except: []}
  SubjectAccessReviewSpec: {of: [resourceAttributes, nonResourceAttributes]}
  SelfSubjectAccessReviewSpec: {except: []}

# Sibling fields that a field needs in order to be valid.
needs:
  Container.restartPolicyRules: {restartPolicy: Never}
  VolumeMount.recursiveReadOnly: {readOnly: true}
  ServiceSpec.sessionAffinityConfig: {sessionAffinity: ClientIP}
  PersistentVolumeSpec.local: {nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: zone, operator: Exists}]}]}}}
  CustomResourceConversion.webhook: {strategy: Webhook}
  Mutation.jsonPatch: {patchType: JSONPatch, applyConfiguration: null}
