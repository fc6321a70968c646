---
# Source: isochrone/templates/disruptionbudget.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: isochrone-daemons
  labels:
    app.kubernetes.io/name: isochrone
    app.kubernetes.io/instance: "edge"
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow # or a pod that never becomes ready would block its node's drain
  selector:
    matchLabels:
      app.kubernetes.io/name: isochrone
      app.kubernetes.io/part-of: "isochrone"
---
# Source: isochrone/templates/configmap.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: edge
  labels:
    app.kubernetes.io/name: isochrone
    app.kubernetes.io/instance: "edge"
data:
  isochrone.toml: |
    # The pod's arguments override this file.
    [store]
    disk_bytes = "80GiB"
    [[auth.token]]
    name = "admin"
    sha256 = "0000000000000000000000000000000000000000000000000000000000000000"
    rights = [{ namespace = "*", allow = ["read", "write", "admin"] }]
---
# Source: isochrone/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: edge-admin
  labels:
    app.kubernetes.io/name: isochrone
    app.kubernetes.io/instance: "edge"
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: isochrone
    app.kubernetes.io/instance: "edge"
  clusterIP: None
  publishNotReadyAddresses: true
  ports:
    - {name: admin, port: 9090}
---
# Source: isochrone/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: edge-http
  labels:
    app.kubernetes.io/name: isochrone
    app.kubernetes.io/instance: "edge"
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: isochrone
    app.kubernetes.io/instance: "edge"
  ports:
    - {name: tcp, port: 8080}
    - {name: quic, port: 8080, protocol: UDP}
---
# Source: isochrone/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: edge-peer
  labels:
    app.kubernetes.io/name: isochrone
    app.kubernetes.io/instance: "edge"
  annotations:
    external-dns.alpha.kubernetes.io/hostname: eu.example.net
spec:
  type: LoadBalancer
  selector:
    app.kubernetes.io/name: isochrone
    app.kubernetes.io/instance: "edge"
  externalTrafficPolicy: Local # keeps the sender's address
  publishNotReadyAddresses: true # a daemon is ready only after its peers have reached it
  ports:
    - {name: peer, port: 7946, protocol: UDP}
---
# Source: isochrone/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: edge-proxy
  labels:
    app.kubernetes.io/name: isochrone
    app.kubernetes.io/instance: "edge"
spec:
  type: LoadBalancer
  selector:
    app.kubernetes.io/name: isochrone
    app.kubernetes.io/instance: "edge"
  externalTrafficPolicy: Local # keeps the sender's address
  ports:
    - {name: tcp, port: 443}
    - {name: quic, port: 443, protocol: UDP}
    - {name: plain, port: 80}
---
# Source: isochrone/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: edge-redis
  labels:
    app.kubernetes.io/name: isochrone
    app.kubernetes.io/instance: "edge"
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: isochrone
    app.kubernetes.io/instance: "edge"
  ports:
    - {name: redis, port: 6379}
---
# Source: isochrone/templates/statefulset.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: edge
  labels:
    app.kubernetes.io/name: isochrone
    app.kubernetes.io/instance: "edge"
spec:
  replicas: 1 # a second pod would have the same node id
  podManagementPolicy: Parallel # so that an upgrade also replaces a pod that never became ready
  serviceName: edge-admin
  selector:
    matchLabels:
      app.kubernetes.io/name: isochrone
      app.kubernetes.io/instance: "edge"
  template:
    metadata:
      labels:
        app.kubernetes.io/name: isochrone
        app.kubernetes.io/instance: "edge"
        app.kubernetes.io/part-of: "isochrone"
      annotations:
        checksum/settings: 842e21dcd4ba463ebf643f1f7f82a5d3a3a0a9175d74c423b1409e69755e4b62
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 110
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
        sysctls: # the proxy listens on the Service's own port, since Alt-Svc advertises that port to clients
          - {name: net.ipv4.ip_unprivileged_port_start, value: "80"}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: isochrone
                    app.kubernetes.io/part-of: "isochrone"
            - weight: 50
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: isochrone
                    app.kubernetes.io/part-of: "isochrone"
      nodeSelector:
        topology.kubernetes.io/zone: eu-west-1a
      containers:
        - name: isochrone
          image: "registry.example/isochrone:0.1.0"
          args:
            - serve
            - --config=/etc/isochrone/settings/isochrone.toml
            - --set=node.cluster=isochrone
            - --set=node.region=eu-west
            - --set=node.zone=a
            - --set=peer.advertise=eu.example.net:7946
            - --set=peer.join=us.example.net:7946,eu.example.net:7946,ap.example.net:7946
            - --set=peer.ca=/etc/isochrone/peer/ca.crt
            - --set=peer.cert=/etc/isochrone/peer/node.crt
            - --set=peer.key=/etc/isochrone/peer/node.key
            - --set=auth.mode=tokens
            - --set=survey.drain_notice=20s
            - --set=admin.listen=0.0.0.0:9090
            - --set=http.listen=0.0.0.0:8080
            - --set=survey.public_url=https://api.eu.example.net:8080
            - --set=proxy.listen=0.0.0.0:443
            - --set=proxy.plain_listen=0.0.0.0:80
            - --set=redis.listen=0.0.0.0:6379
            - --set=redis.tls=true
            - --set=http.tls.cert=/etc/isochrone/http/tls.crt
            - --set=http.tls.key=/etc/isochrone/http/tls.key
            - --set=proxy.tls.cert=/etc/isochrone/proxy/tls.crt
            - --set=proxy.tls.key=/etc/isochrone/proxy/tls.key
          ports:
            - {name: admin, containerPort: 9090}
          startupProbe: {httpGet: {path: /livez, port: admin}, periodSeconds: 2, failureThreshold: 300}
          livenessProbe: {httpGet: {path: /livez, port: admin}, timeoutSeconds: 5}
          readinessProbe: {httpGet: {path: /readyz, port: admin}, periodSeconds: 5, timeoutSeconds: 3}
          resources:
            requests:
              cpu: 500m
              memory: 1536Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/isochrone}
            - {name: settings, mountPath: /etc/isochrone/settings}
            - {name: cache, mountPath: /var/cache/isochrone}
            - {name: logs, mountPath: /var/log/isochrone}
            - {name: http, mountPath: /etc/isochrone/http}
            - {name: peer, mountPath: /etc/isochrone/peer}
            - {name: proxy, mountPath: /etc/isochrone/proxy}
      volumes:
        - {name: settings, configMap: {name: edge}}
        - {name: cache, emptyDir: {}}
        - {name: logs, emptyDir: {}}
        - {name: http, secret: {secretName: "api-tls", defaultMode: 0440}}
        - {name: peer, secret: {secretName: "eu-west-peer", defaultMode: 0440}}
        - {name: proxy, secret: {secretName: "site-tls", defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        storageClassName: "ssd"
        resources: {requests: {storage: 200Gi}}
---
# Source: isochrone/templates/servicemonitor.yaml
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: edge
  labels:
    app.kubernetes.io/name: isochrone
    app.kubernetes.io/instance: "edge"
    release: prometheus
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      app.kubernetes.io/name: isochrone
      app.kubernetes.io/instance: "edge"
  endpoints:
    - port: admin
