# Configuration of an edge, usually /etc/roadstead/edge.yaml. `roadstead edge join` writes this file if it
# does not exist. The zone is not set here: it comes from the enrollment token.
#
# A line that is commented out shows an optional setting. Relative paths start at the directory of this file.

# HOST:PORT of one or more managers (their fleet.advertise). The others are learned from them.
managers: [manager-1.internal:8444, manager-2.internal:8444]

# The name with which the edge joins, unique among edges. Default: the machine's host name.
name: edge-1

# The machine on which the edge runs. Only `join` uses it. Default: the machine's host name.
#host: rack-4-server-3

# Holds the edge's keys, and the last table of links and sessions. Default: /var/lib/roadstead-edge.
dataDir: /var/lib/roadstead-edge

# The address to which the visitors of all links connect. Use "[::]:443" for both IPv6 and IPv4. Default: 0.0.0.0:443.
listen: 0.0.0.0:443

# The wildcard certificate for the managers' clusters.linkOrigin, with its chain, and its key. Both are read again when
# they change. The edge may read all of their directories, so keep no other secret there. Default: as shown.
tls:
  certFile: /etc/roadstead/links/fullchain.pem
  keyFile: /etc/roadstead/links/privkey.pem
# Instead of tls, for an origin below .localhost: serve HTTP without a certificate.
plainHttp: false

# The port on which the nodes of all clusters open their tunnels, with mutual TLS.
nodes:
  # Default: 0.0.0.0:7444.
  listen: 0.0.0.0:7444
  # The address at which nodes reach this edge, and no other. Required if the listen address is a wildcard.
  advertise: edge-1.example.com:7444

# Serves /metrics, /livez and /readyz over HTTP without authentication. Keep it on a private network.
admin:
  # Default: 127.0.0.1:9444.
  listen: 10.0.1.4:9444
  # Default: the listen address, or if that is a wildcard, this machine's address toward the managers.
  #advertise: edge-1.internal:9444

proxyProtocol:
  # CIDRs of load balancers that start each visitor's connection with a PROXY protocol header. Default: none.
  from: [10.0.0.0/28]

# After SIGTERM, /readyz fails at once, but the edge accepts connections for this long, so that a load
# balancer has time to notice. Default: 5s.
drainDelay: 5s

# The time that open requests then get to finish. Default: 30s.
drainTimeout: 30s

# The edge can open only its data directory, its certificate's directories and system files. These paths are allowed
# too, with everything below them. They must exist when the edge starts. Default: none.
#allowPaths:
#  # For example, the files of a preloaded profiler.
#  read: [/opt/profiler]
#  write: [/var/lib/profiler]
