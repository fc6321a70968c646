{{- $peer := .Values.peer }}
{{- if not (or $peer.join $peer.found) }}{{ fail "peer.join is required, or peer.found for the first daemon of a new cluster" }}{{ end }}
{{- if and .Values.redis.enabled (ne .Values.auth.mode "tokens") }}{{ fail "redis.enabled requires auth.mode=tokens" }}{{ end }}
{{- $inside := eq $peer.service.type "ClusterIP" | ternary (printf "%s-peer.%s.svc:7946" .Release.Name .Release.Namespace) "" }}
{{- $tls := dict }}
{{- with .Values.http.tlsSecret }}{{ $_ := set $tls "http" . }}{{ end }}
{{- with and .Values.proxy.enabled .Values.proxy.tlsSecret }}{{ $_ := set $tls "proxy" . }}{{ end }}
{{- $acme := include "isochrone.hasAcme" . }}
{{- $https := or (hasKey $tls "proxy") (not (empty $acme)) }}
{{- $secrets := merge (dict "peer" (required "peer.secret is required" $peer.secret)) $tls -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "isochrone.labels" . | nindent 4 }}
spec:
  replicas: 1 # a second pod would have the same node id
  podManagementPolicy: Parallel # so that an upgrade also replaces a pod that never became ready
  serviceName: {{ .Release.Name }}-admin
  selector:
    matchLabels: {{- include "isochrone.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "isochrone.labels" . | nindent 8 }}
        app.kubernetes.io/part-of: {{ .Values.cluster | quote }}
      annotations:
        checksum/settings: {{ include (print .Template.BasePath "/configmap.yaml") . | sha256sum }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ add .Values.drainNoticeSeconds 90 }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
        {{- if .Values.proxy.enabled }}
        sysctls: # the proxy listens on the Service's own port, since Alt-Svc advertises that port to clients
          - {name: net.ipv4.ip_unprivileged_port_start, value: "80"}
        {{- end }}
      {{- with .Values.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- else }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range $key, $weight := dict "kubernetes.io/hostname" 100 "topology.kubernetes.io/zone" 50 }}
            - weight: {{ $weight }}
              podAffinityTerm:
                topologyKey: {{ $key }}
                labelSelector:
                  matchLabels: {{- include "isochrone.clusterLabels" $ | nindent 20 }}
            {{- end }}
      {{- end }}
      {{- range $key, $value := pick .Values "imagePullSecrets" "nodeSelector" "tolerations" }}
      {{- with $value }}
      {{ $key }}: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- end }}
      containers:
        - name: isochrone
          image: {{ required "image is required" .Values.image | quote }}
          args:
            - serve
            - --config=/etc/isochrone/settings/isochrone.toml
            {{- if $peer.found }}
            - --found
            {{- end }}
            - --set=node.cluster={{ .Values.cluster }}
            - --set=node.region={{ required "region is required" .Values.region }}
            {{- with .Values.zone }}
            - --set=node.zone={{ . }}
            {{- end }}
            - --set=peer.advertise={{ $peer.advertise | default $inside | required "peer.advertise is required behind a load balancer" }}
            {{- with $peer.join }}
            - --set=peer.join={{ join "," . }}
            {{- end }}
            - --set=peer.ca=/etc/isochrone/peer/ca.crt
            - --set=peer.cert=/etc/isochrone/peer/node.crt
            - --set=peer.key=/etc/isochrone/peer/node.key
            - --set=auth.mode={{ .Values.auth.mode }}
            {{- if not (regexMatch "(?m)^\\s*(survey\\.)?drain_notice\\s*=" .Values.settings) }}
            - --set=survey.drain_notice={{ .Values.drainNoticeSeconds }}s
            {{- end }}
            - --set=admin.listen=0.0.0.0:9090
            - --set=http.listen=0.0.0.0:8080
            {{- with .Values.http.publicUrl }}
            - --set=survey.public_url={{ . }}
            {{- end }}
            {{- if .Values.proxy.enabled }}
            - --set=proxy.listen=0.0.0.0:{{ $https | ternary 443 80 }}
            {{- if $acme }}
            - --set=certificates.acme=true
            {{- end }}
            {{- if and $https .Values.proxy.plainHttp }}
            - --set=proxy.plain_listen=0.0.0.0:80
            {{- end }}
            {{- end }}
            {{- if .Values.redis.enabled }}
            - --set=redis.listen=0.0.0.0:6379
            - --set=redis.tls={{ and .Values.redis.tls (hasKey $tls "http") }}
            {{- end }}
            {{- range $name, $_ := $tls }}
            - --set={{ $name }}.tls.cert=/etc/isochrone/{{ $name }}/tls.crt
            - --set={{ $name }}.tls.key=/etc/isochrone/{{ $name }}/tls.key
            {{- end }}
          ports:
            - {name: admin, containerPort: 9090}
          startupProbe: {httpGet: {path: /livez, port: admin}, periodSeconds: 2, failureThreshold: 300}
          livenessProbe: {httpGet: {path: /livez, port: admin}, timeoutSeconds: 5}
          readinessProbe: {httpGet: {path: /readyz, port: admin}, periodSeconds: 5, timeoutSeconds: 3}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/isochrone}
            - {name: settings, mountPath: /etc/isochrone/settings}
            {{- if .Values.proxy.enabled }}
            - {name: cache, mountPath: /var/cache/isochrone}
            - {name: logs, mountPath: /var/log/isochrone}
            {{- end }}
            {{- range $name, $_ := $secrets }}
            - {name: {{ $name }}, mountPath: /etc/isochrone/{{ $name }}}
            {{- end }}
      volumes:
        - {name: settings, configMap: {name: {{ .Release.Name }}}}
        {{- if .Values.proxy.enabled }}
        - {name: cache, emptyDir: {}}
        - {name: logs, emptyDir: {}}
        {{- end }}
        {{- range $name, $secret := $secrets }}
        - {name: {{ $name }}, secret: {secretName: {{ quote $secret }}, defaultMode: 0440}}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.storage.size }}}}
