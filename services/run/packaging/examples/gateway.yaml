# Configuration of a gateway, usually /etc/roadstead/gateway.yaml. `roadstead gateway join` writes this
# file if it does not exist. The zone is not set here: it comes from the enrollment token.
#
# A line that is commented out shows an optional setting. Relative paths start at the directory of this file.

# HOST:PORT of one or more managers (their fleet.advertise). The others are learned from them.
managers: [manager-1.internal:8444, manager-2.internal:8444]

# The name with which the gateway joins, unique among gateways. Default: the machine's host name.
name: gateway-1

# The machine on which the gateway runs. Only `join` uses it. Default: the machine's host name.
#host: rack-4-server-2

# Holds the gateway's certificate and the last routing table. Default: /var/lib/roadstead-gateway.
dataDir: /var/lib/roadstead-gateway

# The addresses to which the clients of all clusters connect. Use "[::]:443" for both IPv6 and IPv4.
# Default: [0.0.0.0:443].
listen: [0.0.0.0:443]
# The address at which managers reach this gateway, and no other, to probe clusters through it.
# Default: the first listen address, or if that is a wildcard, this machine's address toward the managers.
#advertise: gateway-1.internal:443
# If listen contains 127.0.0.1, accept connections to all of 127.0.0.0/8 on that port, for a loopback clusters.addressRange.
wholeLoopback: false

# Serves /metrics, /livez and /readyz over HTTP without authentication. Keep it on a private network.
admin:
  # Default: 127.0.0.1:9442.
  listen: 10.0.1.3:9442
  # Default: the listen address, or if that is a wildcard, this machine's address toward the managers.
  #advertise: gateway-1.internal:9442

proxyProtocol:
  # CIDRs of load balancers that start each connection with a PROXY protocol header. Default: none.
  from: [10.0.0.0/28]

# After SIGTERM, /readyz fails at once, but the gateway accepts connections for this long, so that a load
# balancer has time to notice. Default: 5s.
drainDelay: 5s

# The time that open connections then get to finish. Default: 30s.
drainTimeout: 30s

# The gateway can open only its data directory and system files. These paths are allowed too, with everything below
# them. They must exist when the gateway starts. Default: none.
#allowPaths:
#  # For example, the files of a preloaded profiler.
#  read: [/opt/profiler]
#  write: [/var/lib/profiler]
