# Configuration of a cloud provider, usually /etc/roadstead/provider.yaml. `roadstead provider join` writes this
# file if it does not exist. The zone is not set here: it comes from the enrollment token.
#
# A line that is commented out shows an optional setting. Relative paths start at the directory of this file.

# HOST:PORT of one or more managers (their fleet.advertise). The others are learned from them.
managers: [manager-1.internal:8444, manager-2.internal:8444]

# The name by which clusters and node pools refer to the provider. Default: the machine's host name.
name: aws

# The machine on which the provider runs. Only `join` uses it. Default: the machine's host name.
#host: rack-4-server-2

# Holds identity.json, from which the provider's program reads its certificate and its listen address, and the
# directory grants, in which that program stores which cells host each cluster.
# Default: /var/lib/roadstead-provider.
dataDir: /var/lib/roadstead-provider

# The gRPC service of the provider's program, which cells and managers call.
rpc:
  # Default: 0.0.0.0:7443.
  listen: 0.0.0.0:7443
  # HOST:PORT at which they reach it. Default: the listen address, or if that is a wildcard, this machine's
  # address toward the managers.
  advertise: provider-1.internal:7443

# Serves /metrics, /livez and /readyz over HTTP without authentication. Keep it on a private network.
admin:
  # Default: 127.0.0.1:9443.
  listen: 10.0.1.9:9443
  # Default: the listen address, or if that is a wildcard, the host of rpc.advertise.
  #advertise: provider-1.internal:9443

# The only organizations that may create machines and volumes. The setting of the same name in cell.yaml gives
# tenants an earlier error, so use the same list. Default: all.
#machinesOnlyFor: [acme]

# The provider's program and its arguments. It runs in dataDir, and is restarted when it exits. Default: none;
# `roadstead provider run` then only keeps identity.json current, and you run the program yourself.
command: [/usr/bin/roadstead-cloud-aws, --config, /etc/roadstead/aws.json]
