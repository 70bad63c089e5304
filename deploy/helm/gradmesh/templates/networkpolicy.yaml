{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "gradmesh.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "gradmesh.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # Trainers listen on ports that the system chooses, so this rule names none.
    - from:
        - podSelector:
            matchLabels:
              {{- include "gradmesh.selector" . | nindent 14 }}
    {{- with .Values.networkPolicy.httpFrom }}
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - port: http
    {{- end }}
{{- end }}
