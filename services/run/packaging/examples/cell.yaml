# Configuration of a cell, usually /etc/roadstead/cell.yaml. `roadstead cell join` writes this
# file if it does not exist. The zone is not set here: it comes from the enrollment token.
#
# A line that is commented out shows an optional setting. Relative paths start at the directory of this file.

# HOST:PORT of one or more managers (their fleet.advertise). The others are learned from them.
managers: [manager-1.internal:8444, manager-2.internal:8444]

# The name with which the cell joins, unique among cells. Default: the machine's host name.
name: cell-1

# Cells with the same host never hold two replicas of one cluster. Set it to the physical machine if several
# virtual machines share one. Only `join` uses it. Default: the machine's host name.
#host: rack-4-server-2

# Holds the cell's certificate and the data of its clusters. Default: /var/lib/roadstead-cell.
dataDir: /var/lib/roadstead-cell

# The gRPC service for managers and other cells.
rpc:
  # Default: 0.0.0.0:7000. Use "[::]:7000" for both IPv6 and IPv4.
  listen: 0.0.0.0:7000
  # HOST:PORT at which they reach this cell. Default: the listen address, or if that is a wildcard, this
  # machine's address toward the managers.
  advertise: cell-1.internal:7000

# The clusters' API servers, to which gateways forward connections.
api:
  # Default: 0.0.0.0:7001.
  listen: 0.0.0.0:7001
  # Default: the listen address, or if that is a wildcard, the host of rpc.advertise.
  #advertise: cell-1.internal:7001

# Serves /metrics, /livez and /readyz over HTTP without authentication. Keep it on a private network.
admin:
  # Default: 127.0.0.1:9441.
  listen: 10.0.1.7:9441
  # Default: the listen address, or if that is a wildcard, the host of rpc.advertise.
  #advertise: cell-1.internal:9441

capacity:
  # The maximum number of replicas. Default: 10000.
  replicas: 2000
  # The cell's total memory. Placement fills it, and near it the cell limits its largest clusters.
  # Default: the cgroup's limit, or else the machine's memory.
  memory: 48Gi
  # The maximum number of client connections. Each needs one open file.
  # Default: half of the limit on open files after a reserve of 2048, and at most 50000.
  #connections: 50000

# The memory budget of each cluster that has none of its own. Use the same value on all shared cells.
# Default: 1Gi, or three quarters of the total on a dedicated cell.
clusterMemory: 1Gi

# The key-encryption key, which wraps the keys of the clusters' data on this cell's disk.
encryption:
  # Created if it is missing. Default: key-encryption.key in dataDir, where it does not protect a copy of the disk.
  keyFile: /var/lib/roadstead-cell/key-encryption.key
  # The Unix socket of a Kubernetes KMS v2 plug-in, which then holds the key. Default: none.
  #kmsPlugin: /run/kms/plugin.sock

# Tenants' webhooks and aggregated APIs may connect to public addresses only, with these exceptions.
egress:
  # Private CIDRs or IP:PORT that they may reach. Default: none.
  allow: [10.8.0.0/24]
  # Public CIDRs that they may not reach, such as your own. Default: none.
  refuse: [203.0.113.0/24]
  # IP:PORT that they may never reach, even through `allow`. Default: none.
  #never: [10.8.0.5:5432]

# The time without writes after which a cluster's controllers stop. 0 disables this. Default: 5m.
idleAfter: 5m

# The time without use after which an idle cluster is unloaded from memory. 0 disables this. Default: 15m.
hibernateAfter: 15m

# The CPU time after which a request or controller that does not yield counts as a stall. The cell then restarts,
# and the cluster is quarantined. Default: 5s.
stallTimeout: 5s

# Cloud providers with a fixed address, in addition to those that have joined the fleet. The first one is the
# default for clusters. An entry takes the place of a provider that has joined with the same name. Default: none.
#providers:
#  - name: aws
#    address: 10.0.1.9:7443
#    # The provider's ID from `roadstead fleet members -o json`. Only its certificate is then accepted at the
#    # address. Default: that of any provider of the fleet.
#    memberId: 01938f5e-7c1a-7c3b-9d1f-2b7e5a9c4d10
#    # The only organizations that may create machines. Set it in provider.yaml too, because a tenant who has taken
#    # over a dedicated cell can ignore this file. Default: all.
#    machinesOnlyFor: [acme]

# Backups in a directory with their own key, instead of the managers' `backup`. `roadstead up` uses this. It
# must be the same on all cells. Default: the managers' setting.
#backup:
#  directory: /mnt/backups
#  # Gives this cell the key of all backups. Default: only the managers have it, as `backup.keyFile`.
#  keyFile: /etc/roadstead/backup.key
#  retention: 7d

# The cell can open only its data directory, the files named above, and system files such as root certificates.
# These paths are allowed too, with everything below them. They must exist when the cell starts. Default: none.
#allowPaths:
#  # For example, a file that an option of the backup store names.
#  read: [/var/run/secrets/backup]
#  # For example, the managers' backup directory, if their `backup.url` starts with file://.
#  write: [/mnt/backups]
