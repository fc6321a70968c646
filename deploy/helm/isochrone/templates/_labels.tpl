{{- define "isochrone.labels" -}}
app.kubernetes.io/name: isochrone
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}
