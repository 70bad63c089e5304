{{- if not .Values.existingSecret }}
{{- $old := (lookup "v1" "Secret" .Release.Namespace (include "gradmesh.name" .)).data | default dict }}
{{- $key := randBytes 32 | replace "+" "-" | replace "/" "_" | trimSuffix "=" | printf "gradmesh-key-1:%s\n" }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "gradmesh.metadata" . | nindent 2 }}
  annotations:
    # The volumes outlive the release too, and the nodes on them are members of this key's mesh.
    helm.sh/resource-policy: keep
data:
  mesh.key: {{ get $old "mesh.key" | default (b64enc $key) }}
  http-token: {{ get $old "http-token" | default (randAlphaNum 40 | b64enc) }}
  metrics-token: {{ get $old "metrics-token" | default (randAlphaNum 40 | b64enc) }}
{{- end }}
