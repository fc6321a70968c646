{{- $services := dict "admin" (dict "type" "ClusterIP") "peer" .Values.peer.service "http" .Values.http.service }}
{{- if .Values.proxy.enabled }}{{ $_ := set $services "proxy" .Values.proxy.service }}{{ end }}
{{- if .Values.redis.enabled }}{{ $_ := set $services "redis" .Values.redis.service }}{{ end }}
{{- range $name, $service := $services }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-{{ $name }}
  labels: {{- include "isochrone.labels" $ | nindent 4 }}
  {{- with $service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $service.type }}
  selector: {{- include "isochrone.labels" $ | nindent 4 }}
  {{- if eq $service.type "LoadBalancer" }}
  externalTrafficPolicy: Local # keeps the sender's address
  {{- end }}
  {{- if eq $name "admin" }}
  clusterIP: None
  publishNotReadyAddresses: true
  ports:
    - {name: admin, port: 9090}
  {{- else if eq $name "peer" }}
  publishNotReadyAddresses: true # a daemon is ready only after its peers have reached it
  ports:
    - {name: peer, port: 7946, protocol: UDP}
  {{- else if eq $name "redis" }}
  ports:
    - {name: redis, port: 6379}
  {{- else }}
  {{- $tls := or (index $.Values $name).tlsSecret (and (eq $name "proxy") (include "isochrone.hasAcme" $)) }}
  {{- $port := eq $name "http" | ternary 8080 (empty $tls | ternary 80 443) }}
  ports:
    - {name: tcp, port: {{ $port }}}
    {{- if $tls }}
    - {name: quic, port: {{ $port }}, protocol: UDP}
    {{- end }}
    {{- if and $tls (eq $name "proxy") $.Values.proxy.plainHttp }}
    - {name: plain, port: 80}
    {{- end }}
  {{- end }}
{{- end }}
