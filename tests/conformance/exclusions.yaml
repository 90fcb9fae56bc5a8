# Specs that `cargo xtask conformance --suite e2e` leaves out. `specs` are regular expressions for a spec's full
# name, and each must match at least one spec. A failure is never a reason: a spec belongs here only if it cannot
# apply to a managed cluster with default feature gates, or tests something that we have decided not to build.

- reason: The conformance suite runs these.
  specs: ['\[Conformance\]']

- reason: Alpha features, and others that upstream disables by default.
  specs: ['\[Alpha\]', '\[Feature:OffByDefault\]', '\[Feature:CBOR\]', '\[Feature:StorageVersionAPI\]']

- reason: Upstream does not serve the beta versions of resource.k8s.io by default.
  specs: ['\[DRA\] .* with v1beta[12] API ']

- reason: Disruptive specs restart or disconnect components and machines.
  specs: ['\[Disruptive\]']

- reason: Upstream marks these as unreliable.
  specs: ['\[Flaky\]']

- reason: Windows nodes are not supported.
  specs: ['\[sig-windows\]', '\[Feature:Windows\]']

- reason: These need a specific cloud, its load balancers, its private registry or its node groups.
  specs:
  - '\[sig-cloud-provider'
  - '\[Provider:GCE\]'
  - '\[Driver: pd\.csi\.storage\.gke\.io\]'
  - '\[Feature:LoadBalancer\]'
  - '\[Feature:ClusterSizeAutoscalingScale(Up|Down)\]|Cluster size autoscaling'
  - '\[Feature:KubeletCredentialProviders\]'
  - 'should not disrupt a cloud load-balancer'
  - 'on each replica with a private image'
  - 'Dynamic Provisioning (Invalid AWS KMS key|DynamicProvisioner Default|.*should provision storage with different parameters)'

- reason: These upgrade or downgrade the cluster with upstream's deployment scripts.
  specs: ['\[Feature:\w*(Upgrade|Downgrade)\]', '\[Feature:BoundServiceAccountTokenVolume\]']

- reason: These need SSH access to nodes or to control plane machines.
  specs:
  - '\[sig-node\] (SSH|crictl) '
  - '\[Feature:APIServerIdentity\]'
  - '\[Feature:Flexvolumes\]'
  - 'kubelet host cleanup with volume mounts'
  - '\[Feature:NodeLogQuery\] should return the kubelet logs since the current date'

- reason: These read metrics from control plane pods, which a managed cluster does not have.
  specs: ['MetricsGrabber should grab all metrics from a (Scheduler|ControllerManager)', 'Volume metrics PVController']

- reason: These test add-ons that are not part of Kubernetes and are not installed.
  specs:
  - '\[Feature:(KubeDNSAutoscaler|NodeProblemDetector)\]'
  - '\[Feature:(VolumeSnapshotDataSource|volumegroupsnapshot|snapshotmetadata)\]'
  - '\[Driver: csi-hostpath-groupsnapshot\]'

- reason: These reconfigure and restart the pods of CoreDNS or kube-dns. Our DNS server is part of the node agent.
  specs: ['\[sig-network\] DNS configMap nameserver ']

- reason: This needs a controller manager that keeps only 100 terminated pods, which is not the default.
  specs: ['\[Feature:PodGarbageCollector\]']

- reason: These need GPUs.
  specs: ['\[Feature:GPUDevicePlugin\]']

- reason: These measure performance on dedicated machines.
  specs: ['\[Feature:(Networking-Performance|PerformanceDNS|\w+ResourceUsageTracking)\]']

- reason: These need a dual-stack cluster or IPv6 internet access. The test cluster has only IPv4.
  specs: ['\[Feature:(IPv6DualStack|Networking-IPv6)\]']

- reason: We leave out in-tree iscsi, the translation of in-tree cloud volumes, and SELinux.
  specs: ['\[Driver: (iscsi|azure-disk|azure-file|cinder|vsphere)\]', '\[Feature:SELinux\]']

- reason: Upstream generates every test pattern for every driver. These skip themselves, because the driver lacks the pattern.
  specs:
  - '\[Driver: local\].*\[Testpattern: (?!Pre-provisioned PV)'
  - '\[Driver: (emptydir|hostPath|hostPathSymlink)\] \[Testpattern: (?!Inline-volume \(default fs\))'
  - '\[Driver: nfs3?\] \[Testpattern: [^]]*\((block volmode|ext3|ext4|xfs)\)'
  - '\[Driver: csi-hostpath\] \[Testpattern: (Inline-volume|Pre-provisioned PV)'
