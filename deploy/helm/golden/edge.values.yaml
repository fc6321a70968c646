# A daemon that joins other regions, with tokens, HTTPS, the proxy and the Redis listener.
image: registry.example/isochrone:0.1.0
region: eu-west
zone: a
peer:
  secret: eu-west-peer
  advertise: eu.example.net:7946
  join: [us.example.net:7946, eu.example.net:7946, ap.example.net:7946]
  service:
    annotations: {external-dns.alpha.kubernetes.io/hostname: eu.example.net}
auth: {adminTokenSha256: "0000000000000000000000000000000000000000000000000000000000000000"}
http: {publicUrl: "https://api.eu.example.net:8080", tlsSecret: api-tls}
proxy: {enabled: true, tlsSecret: site-tls}
redis: {enabled: true}
settings: |
  [store]
  disk_bytes = "80GiB"
storage: {size: 200Gi, className: ssd}
nodeSelector: {topology.kubernetes.io/zone: eu-west-1a}
serviceMonitor: {enabled: true, labels: {release: prometheus}}
