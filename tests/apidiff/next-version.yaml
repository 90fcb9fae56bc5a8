# Compares our next version with upstream's current one, which has most of the new features behind gates.
version: "1.37"

# The gates that the next version turns on.
gates: [ClusterTrustBundle, ClusterTrustBundleProjection, DRADeviceTaintRules, HPAScaleToZero,
  PersistentVolumeClaimUnusedSinceTime, PodCertificateRequest, StorageVersionMigrator, VolumeLimitScaling]

# Upstream's beta APIs, and the stable versions to which requests to our server are translated.
promoted:
  certificates.k8s.io/v1beta1: certificates.k8s.io/v1
  resource.k8s.io/v1beta2: resource.k8s.io/v1
  storagemigration.k8s.io/v1beta1: storagemigration.k8s.io/v1

# The fields that the stable versions have removed.
skip: [PodCertificateRequestSpec.pkixPublicKey, PodCertificateRequestSpec.proofOfPossession]

# These are added to the seeds of seeds.yaml. `--focus /next` selects them.
seeds:
- name: next
  object:
    apiVersion: certificates.k8s.io/v1beta1
    kind: ClusterTrustBundle
    spec:
      trustBundle: &anchor |
        -----BEGIN CERTIFICATE-----
        MIIBOjCB7aADAgECAhQurP7TUI7H3pc38HjnOTqgNrq1qTAFBgMrZXAwEjEQMA4G
        A1UEAwwHYXBpZGlmZjAgFw0yNjEyMzEyMjQ5MzdaGA8yMTA5MDIxOTIyNDkzN1ow
        EjEQMA4GA1UEAwwHYXBpZGlmZjAqMAUGAytlcAMhACHeoGNn0m6OkznZq+5Y5pRM
        1umAI+/4ZF1BgjE+IxAJo1MwUTAdBgNVHQ4EFgQUwa6pYgxXLGaqXhvfvBtUohPU
        7ZswHwYDVR0jBBgwFoAUwa6pYgxXLGaqXhvfvBtUohPU7ZswDwYDVR0TAQH/BAUw
        AwEB/zAFBgMrZXADQQB39EpOcggZXXnjQ9ITELvwDtdVEqn+13tetBeFamj3AQLw
        /6XNtDtvNmAD4Tff6UtaDYOw3zfvU1hlxtwHBZIH
        -----END CERTIFICATE-----
- name: next-signer
  object:
    apiVersion: certificates.k8s.io/v1beta1
    kind: ClusterTrustBundle
    metadata: {name: "example.com:signer:seed"}
    spec: {signerName: example.com/signer, trustBundle: *anchor}
- name: next
  object:
    apiVersion: certificates.k8s.io/v1beta1
    kind: PodCertificateRequest
    spec:
      signerName: example.com/signer
      podName: unbound
      podUID: a
      nodeName: apidiff-node
      nodeUID: b
      serviceAccountName: apidiff
      serviceAccountUID: c
      stubPKCS10Request: MH8wMwIBADAAMCowBQYDK2VwAyEAId6gY2fSbo6TOdmr7ljmlEzW6YAj7/hkXUGCMT4jEAmgADAFBgMrZXADQQBEeeetFg5MhkuEVIPsNciSLHGZBtXGeyChYvz64LIwF/IspSRx0mO4fS/FoOGkYsgmM5nE5J86Hh5K1ua3iO0K
  status:
    conditions:
    - &denied {type: Denied, status: "True", reason: Because, message: m, lastTransitionTime: "2024-01-01T00:00:00Z"}
- name: next
  object:
    apiVersion: resource.k8s.io/v1beta2
    kind: DeviceTaintRule
    spec:
      deviceSelector: {driver: unused.example.com}
      taint: {key: example.com/broken, effect: NoSchedule, timeAdded: "2024-01-01T00:00:00Z"}
  status: {conditions: [{<<: *denied, type: Sample}]}
- name: next
  object:
    apiVersion: storagemigration.k8s.io/v1beta1
    kind: StorageVersionMigration
    spec: {resource: {group: unused.example.com, resource: widgets}}
  # The status is not compared, because the controllers write an immutable resourceVersion into it.
- name: next
  ops: [create]
  focus: spec\.volumes\[0\]\.projected\.sources\[\d\]\.(clusterTrustBundle|podCertificate)
  object:
    apiVersion: v1
    kind: Pod
    spec:
      containers: [{name: c, image: "example.com/app:1"}]
      volumes:
      - name: identity
        projected:
          sources:
          - clusterTrustBundle: {signerName: example.com/signer, labelSelector: {}, path: roots}
          - podCertificate: {signerName: example.com/signer, keyType: ED25519, keyPath: key, certificateChainPath: chain}
- name: next
  focus: spec\.(m..Replicas|metrics(\[\d\](\.\w+)?)?$)
  object:
    apiVersion: autoscaling/v2
    kind: HorizontalPodAutoscaler
    spec:
      minReplicas: 0
      maxReplicas: 5
      scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: nosuch}
      metrics: [{type: External, external: {metric: {name: queue}, target: {type: Value, value: "5"}}}]
- {name: next, focus: spec, object: {apiVersion: storage.k8s.io/v1, kind: CSIDriver, spec: {}}}
