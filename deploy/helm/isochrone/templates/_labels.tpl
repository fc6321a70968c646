{{- define "isochrone.labels" -}}
app.kubernetes.io/name: isochrone
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The labels that the pods of all releases of a cluster share. */}}
{{- define "isochrone.clusterLabels" -}}
app.kubernetes.io/name: isochrone
app.kubernetes.io/part-of: {{ .Values.cluster | quote }}
{{- end }}

{{/* Not empty if the proxy's certificates come from ACME, by the value or by `certificates.acme` in the settings. */}}
{{- define "isochrone.hasAcme" -}}
{{- if or .Values.proxy.acme (regexMatch "(?m)^\\s*(certificates\\.)?acme\\s*=\\s*true" .Values.settings) }}true{{ end }}
{{- end }}
