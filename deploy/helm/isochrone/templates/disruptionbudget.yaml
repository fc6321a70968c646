{{- /* One budget covers all releases of a cluster, because Kubernetes cannot evict a pod that has two. The first release creates it. */}}
{{- $name := printf "%s-daemons" .Values.cluster }}
{{- $owner := dig "metadata" "annotations" "meta.helm.sh/release-name" .Release.Name (lookup "policy/v1" "PodDisruptionBudget" .Release.Namespace $name) }}
{{- if and .Values.disruptionBudget (eq $owner .Release.Name) }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "isochrone.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow # or a pod that never becomes ready would block its node's drain
  selector:
    matchLabels: {{- include "isochrone.clusterLabels" . | nindent 6 }}
{{- end }}
