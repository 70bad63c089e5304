{{- with include "gradmesh.autoscaling" . | fromYaml }}
{{- if .enabled }}
{{- $name := include "gradmesh.name" $ }}
{{- if gt (int .minReplicas) (int .maxReplicas) }}
{{- fail (printf "autoscaling.minReplicas is %d, which is more than autoscaling.maxReplicas" (int .minReplicas)) }}
{{- end }}
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  {{- include "gradmesh.metadata" $ | nindent 2 }}
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: StatefulSet
    name: {{ $name }}
  minReplicas: {{ .minReplicas }}
  maxReplicas: {{ .maxReplicas }}
  metrics:
    # Every pod reports the demand of the whole mesh, and the first one is never removed.
    - type: Object
      object:
        describedObject:
          apiVersion: v1
          kind: Pod
          name: {{ $name }}-0
        metric:
          name: gradmesh_wanted_devices
        target:
          type: AverageValue
          averageValue: {{ .devicesPerPod | default $.Values.gpu.count | default 1 | quote }}
  behavior:
    {{- if semverCompare ">=1.33.0-0" $.Capabilities.KubeVersion.Version }}
    # By default, a demand that is up to 10 % higher adds no pod, so a job could wait for its last devices without end.
    scaleUp:
      tolerance: "0"
    {{- end }}
    scaleDown:
      stabilizationWindowSeconds: {{ .idleSeconds }}
      # A pod has ended before the next one is told to stop.
      policies:
        - type: Pods
          value: 1
          periodSeconds: {{ min 1800 (add (include "gradmesh.graceSeconds" $) 15) }}
{{- end }}
{{- end }}
