# Clusters with a Roadstead control plane and workers on any infrastructure. You supply two objects of the
# infrastructure provider, both named "roadstead": its cluster template and its machine template.
apiVersion: controlplane.cluster.x-k8s.io/v1alpha1
kind: RoadsteadControlPlaneTemplate
metadata:
  name: roadstead
spec:
  template:
    spec:
      credentialsSecretName: roadstead-credentials
---
apiVersion: bootstrap.cluster.x-k8s.io/v1beta2
kind: KubeadmConfigTemplate
metadata:
  name: roadstead
spec:
  template:
    spec:
      # The ClusterClass adds this file, because its Secret is named after the cluster.
      preKubeadmCommands:
        - /etc/roadstead/prepare-node.sh
      postKubeadmCommands:
        - systemctl enable --now roadstead-companion
---
apiVersion: cluster.x-k8s.io/v1beta2
kind: ClusterClass
metadata:
  name: roadstead
spec:
  controlPlane:
    templateRef:
      apiVersion: controlplane.cluster.x-k8s.io/v1alpha1
      kind: RoadsteadControlPlaneTemplate
      name: roadstead
  infrastructure:
    templateRef:
      apiVersion: infrastructure.cluster.x-k8s.io/${INFRASTRUCTURE_VERSION}
      kind: ${INFRASTRUCTURE_KIND}ClusterTemplate
      name: roadstead
  workers:
    machineDeployments:
      - class: worker
        bootstrap:
          templateRef:
            apiVersion: bootstrap.cluster.x-k8s.io/v1beta2
            kind: KubeadmConfigTemplate
            name: roadstead
        infrastructure:
          templateRef:
            apiVersion: infrastructure.cluster.x-k8s.io/${INFRASTRUCTURE_VERSION}
            kind: ${INFRASTRUCTURE_KIND}MachineTemplate
            name: roadstead
  patches:
    - name: node-secret
      description: Gives each cluster's machines the script that the controller wrote for that cluster.
      definitions:
        - selector:
            apiVersion: bootstrap.cluster.x-k8s.io/v1beta2
            kind: KubeadmConfigTemplate
            matchResources:
              machineDeploymentClass:
                names: [worker]
          jsonPatches:
            - op: add
              path: /spec/template/spec/files
              valueFrom:
                template: |
                  - path: /etc/roadstead/prepare-node.sh
                    permissions: "0700"
                    contentFrom:
                      secret:
                        name: "{{ .builtin.cluster.name }}-roadstead-node"
                        key: prepare-node.sh
