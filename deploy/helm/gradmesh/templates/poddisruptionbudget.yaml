{{- if and .Values.podDisruptionBudget.enabled (or .Values.podDisruptionBudget.withAutoscaling (not (.Values.autoscaling).enabled)) }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "gradmesh.metadata" . | nindent 2 }}
spec:
  maxUnavailable: {{ .Values.podDisruptionBudget.maxUnavailable }}
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "gradmesh.selector" . | nindent 6 }}
{{- end }}
