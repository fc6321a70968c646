# One release is one daemon, since each has its own certificate, address and disk. See docs/kubernetes.md.

# Required. Built from deploy/container/Containerfile, with its tag.
image: ""
imagePullSecrets: []

# Cluster and region must be those of the certificate. The region is required.
cluster: isochrone
region: ""
zone: ""

peer:
  # Required. A Secret with ca.crt, node.crt and node.key, as `isochrone certs node` writes them.
  secret: ""
  # host:port at which other daemons reach the peer Service. Required unless that is a ClusterIP.
  advertise: ""
  # The advertised addresses of the cluster's daemons. Required unless `found` is set.
  join: []
  # True for the first start of the first daemon only.
  found: false
  service: {type: LoadBalancer, annotations: {}}

auth:
  # "tokens", or "none" to give full access to any client that reaches the pod.
  mode: tokens
  # Required with tokens: the output of `isochrone config hash-token` for a token with full access.
  adminTokenSha256: ""

# The client API. A tlsSecret, of type kubernetes.io/tls, turns on HTTPS and HTTP/3.
http:
  # Where clients reach this Service, such as https://eu.example.net:8080. /v1/regions lists it.
  publicUrl: ""
  tlsSecret: ""
  service: {type: ClusterIP, annotations: {}}

# The caching proxy, on port 80 of its Service, and on 443 with a tlsSecret or with ACME.
proxy:
  enabled: false
  tlsSecret: ""
  # Serves HTTPS with certificates from ACME, for the sites that have `acme = true` in the cluster file.
  acme: false
  # With HTTPS: false closes port 80. While it is open, sites are served over plain HTTP unless a rule redirects to HTTPS.
  plainHttp: true
  service: {type: LoadBalancer, annotations: {}}

# The Redis listener, on port 6379 of its Service. It requires auth.mode "tokens".
redis:
  enabled: false
  # With http.tlsSecret: whether this port serves TLS too, with that certificate. Without TLS, tokens travel in clear text.
  tls: true
  service: {type: ClusterIP, annotations: {}}

# Further settings, as the text of a node file. The values above override it.
settings: ""

# More than twice store.disk_bytes.
storage: {size: 50Gi, className: ""}

# The memory budgets follow a memory limit. Without one they follow the node's memory, and a daemon can grow to 2.7Gi.
resources:
  requests: {cpu: 500m, memory: 1536Mi}
nodeSelector: {}
tolerations: []
# Replaces the default, which prefers a node and a zone that have no other daemon of the cluster.
affinity: {}
# How long a stopping pod keeps serving while its health checks fail, so that Services and load balancers move its clients away.
# A survey.drain_notice in `settings` takes precedence.
drainNoticeSeconds: 20
# Whether a node drain may evict only one of the cluster's daemons in this namespace at a time.
disruptionBudget: true

# For the Prometheus Operator.
serviceMonitor: {enabled: false, labels: {}}
