{{/* The name of all objects. A StatefulSet's name can have 52 characters, because a label of its pods appends a hash to it. */}}
{{- define "gradmesh.name" -}}
{{- contains "gradmesh" .Release.Name | ternary .Release.Name (printf "%s-gradmesh" .Release.Name) | trunc 52 | trimSuffix "-" }}
{{- end }}

{{- define "gradmesh.secretName" -}}
{{- .Values.existingSecret | default (include "gradmesh.name" .) }}
{{- end }}

{{- define "gradmesh.selector" -}}
app.kubernetes.io/name: gradmesh
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "gradmesh.metadata" -}}
name: {{ include "gradmesh.name" . }}
namespace: {{ .Release.Namespace | quote }}
labels:
  {{- include "gradmesh.selector" . | nindent 2 }}
  app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* The container's resources, with the GPUs and RDMA devices added to its limits. */}}
{{- define "gradmesh.resources" -}}
{{- $limits := deepCopy (.Values.resources.limits | default dict) }}
{{- if hasKey $limits .Values.gpu.resource }}
{{- fail (printf "resources.limits has %s, but the node would not use these GPUs; set gpu.count instead" .Values.gpu.resource) }}
{{- end }}
{{- if .Values.gpu.count }}{{ $_ := set $limits .Values.gpu.resource .Values.gpu.count }}{{ end }}
{{- if .Values.rdma.resource }}{{ $_ := set $limits .Values.rdma.resource .Values.rdma.count }}{{ end }}
{{- toYaml (dict "limits" $limits "requests" (.Values.resources.requests | default dict)) }}
{{- end }}

{{/* The values of autoscaling. `helm upgrade --reuse-values` leaves out the defaults that the installed chart did not have. */}}
{{- define "gradmesh.autoscaling" -}}
{{- $values := dict "minReplicas" 1 "maxReplicas" 8 "idleSeconds" 600 "handOverSeconds" 300 }}
{{- range $key, $value := .Values.autoscaling }}{{ $_ := set $values $key $value }}{{ end }}
{{- toYaml $values }}
{{- end }}

{{- define "gradmesh.graceSeconds" -}}
{{- $autoscaling := include "gradmesh.autoscaling" . | fromYaml }}
{{- max .Values.terminationGracePeriodSeconds (empty $autoscaling.enabled | ternary 0 $autoscaling.handOverSeconds) }}
{{- end }}
