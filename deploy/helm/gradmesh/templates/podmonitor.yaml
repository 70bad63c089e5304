{{- if .Values.podMonitor.enabled }}
{{- $metadata := include "gradmesh.metadata" . | fromYaml }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- merge $metadata (dict "labels" .Values.podMonitor.labels) | toYaml | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "gradmesh.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      path: /metrics
      interval: {{ .Values.podMonitor.interval }}
      authorization:
        credentials:
          name: {{ include "gradmesh.secretName" . }}
          key: metrics-token
{{- end }}
