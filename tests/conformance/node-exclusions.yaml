# Specs that `cargo xtask conformance --suite node` leaves out, in the format of exclusions.yaml. A failure is never a
# reason: a spec belongs here only if it reconfigures or restarts a stock kubelet, needs something that the test machine
# lacks, or asserts a known flaw of upstream.

- reason: These restart a stock kubelet with systemctl, in the spec or in its cleanup.
  specs:
  - '\[Serial\] Containers Lifecycle when (A node .*reboots|The kubelet restarts) '
  - 'StaticPod .* and kubelet restarts'
  - 'MirrorPod \[Serial\] when kubelet restarts'
  - 'Device Plugin .* Can schedule a pod with a restartable init container'
  - 'should be able to pull from private registry with credential provider'

- reason: These write the configuration file of a stock kubelet, and restart it.
  specs:
  - '\[sig-node\] (CPU Manager|ImageGarbageCollect|KubletTLS|OOMKiller|ReloadKubeletClientCAFileTest) '
  - 'Kubelet Endpoints .* when config is updated'
  - 'POD Resources API .* with CPU manager Static policy'

- reason: This stops the systemd unit of containerd. The machine has no systemd.
  specs: ['the container runtime is temporarily down during pod termination']

- reason: These need CONFIG_NFSD and CONFIG_DUMMY, which the kernel of our test machine lacks.
  specs:
  - 'temporarily failed termination due to volume failing to unmount'
  - 'PrivilegedPod .* should enable privileged commands'

- reason: This reads a file of cgroup v2, which our test machine lacks. The other swap specs skip themselves for that.
  specs: ['Swap .* with a critical pod - should avoid swap']

- reason: >-
    This needs the I/O counters of each device, which cgroup v1 lacks on our test machine. It would also fail elsewhere,
    because /metrics/cadvisor has only the series that common dashboards use.
  specs: ['ContainerMetrics .* should report container metrics']

- reason: This expects that a sidecar is not probed during a preStop hook. Upstream marks that as a flaw (KEP-4438).
  specs: ['should not continue running liveness probes for restartable init containers and restart them while in preStop']
