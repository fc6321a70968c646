---
# Source: isochrone/templates/disruptionbudget.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: isochrone-daemons
  labels:
    app.kubernetes.io/name: isochrone
    app.kubernetes.io/instance: "founder"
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
  name: founder
  labels:
    app.kubernetes.io/name: isochrone
    app.kubernetes.io/instance: "founder"
data:
  isochrone.toml: |
    # The pod's arguments override this file.
---
# Source: isochrone/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: founder-admin
  labels:
    app.kubernetes.io/name: isochrone
    app.kubernetes.io/instance: "founder"
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: isochrone
    app.kubernetes.io/instance: "founder"
  clusterIP: None
  publishNotReadyAddresses: true
  ports:
    - {name: admin, port: 9090}
---
# Source: isochrone/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: founder-http
  labels:
    app.kubernetes.io/name: isochrone
    app.kubernetes.io/instance: "founder"
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: isochrone
    app.kubernetes.io/instance: "founder"
  ports:
    - {name: tcp, port: 8080}
---
# Source: isochrone/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: founder-peer
  labels:
    app.kubernetes.io/name: isochrone
    app.kubernetes.io/instance: "founder"
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: isochrone
    app.kubernetes.io/instance: "founder"
  publishNotReadyAddresses: true # a daemon is ready only after its peers have reached it
  ports:
    - {name: peer, port: 7946, protocol: UDP}
---
# Source: isochrone/templates/statefulset.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: founder
  labels:
    app.kubernetes.io/name: isochrone
    app.kubernetes.io/instance: "founder"
spec:
  replicas: 1 # a second pod would have the same node id
  podManagementPolicy: Parallel # so that an upgrade also replaces a pod that never became ready
  serviceName: founder-admin
  selector:
    matchLabels:
      app.kubernetes.io/name: isochrone
      app.kubernetes.io/instance: "founder"
  template:
    metadata:
      labels:
        app.kubernetes.io/name: isochrone
        app.kubernetes.io/instance: "founder"
        app.kubernetes.io/part-of: "isochrone"
      annotations:
        checksum/settings: 2e9215e68f673cf0345373fb5491185711cae731778de408f502c42b3fa3208f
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
      containers:
        - name: isochrone
          image: "registry.example/isochrone:0.1.0"
          args:
            - serve
            - --config=/etc/isochrone/settings/isochrone.toml
            - --found
            - --set=node.cluster=isochrone
            - --set=node.region=us-east
            - --set=peer.advertise=founder-peer.default.svc:7946
            - --set=peer.ca=/etc/isochrone/peer/ca.crt
            - --set=peer.cert=/etc/isochrone/peer/node.crt
            - --set=peer.key=/etc/isochrone/peer/node.key
            - --set=auth.mode=none
            - --set=survey.drain_notice=20s
            - --set=admin.listen=0.0.0.0:9090
            - --set=http.listen=0.0.0.0:8080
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
            - {name: peer, mountPath: /etc/isochrone/peer}
      volumes:
        - {name: settings, configMap: {name: founder}}
        - {name: peer, secret: {secretName: "us-east-peer", defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 50Gi}}
