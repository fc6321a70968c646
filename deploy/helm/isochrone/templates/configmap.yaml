apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "isochrone.labels" . | nindent 4 }}
data:
  isochrone.toml: |
    # The pod's arguments override this file.
    {{- with .Values.settings }}{{ trim . | nindent 4 }}{{ end }}
    {{- if eq .Values.auth.mode "tokens" }}
    [[auth.token]]
    name = "admin"
    sha256 = {{ required "auth.adminTokenSha256 is required: see `isochrone config hash-token`" .Values.auth.adminTokenSha256 | quote }}
    rights = [{ namespace = "*", allow = ["read", "write", "admin"] }]
    {{- end }}
