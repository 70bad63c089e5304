{{- $name := include "gradmesh.name" . }}
{{- $ipv6 := eq .Values.ipFamily "IPv6" }}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $repository := required "set image.repository to your gradmesh image; docs/deploy/containers.md explains how to build it" .Values.image.repository }}
{{- if eq (int .Values.ports.mesh) (int .Values.ports.http) }}
{{- fail (printf "ports.mesh and ports.http are both %d; give two different ports" (int .Values.ports.mesh)) }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "gradmesh.metadata" . | nindent 2 }}
spec:
  {{- /* An upgrade must not undo `kubectl scale`. */}}
  {{- if $live }}
  replicas: {{ $live.spec.replicas }}
  {{- else if not (kindIs "invalid" .Values.initialReplicas) }}
  replicas: {{ .Values.initialReplicas }}
  {{- end }}
  serviceName: {{ $name }}
  # No node is special, so a pod that cannot be scheduled must not hold up the others.
  podManagementPolicy: Parallel
  minReadySeconds: {{ .Values.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "gradmesh.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (include "gradmesh.selector" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      terminationGracePeriodSeconds: {{ include "gradmesh.graceSeconds" . }}
      automountServiceAccountToken: false
      # The variables of a service whose name begins with gradmesh could be mistaken for settings of the node.
      enableServiceLinks: false
      {{- if .Values.hostNetwork }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- $scheduling := list "nodeSelector" "tolerations" "affinity" "topologySpreadConstraints" "priorityClassName" }}
      {{- range $field := concat $scheduling (list "imagePullSecrets" "serviceAccountName" "runtimeClassName") }}
      {{- with get $.Values $field }}
      {{- dict $field . | toYaml | nindent 6 }}
      {{- end }}
      {{- end }}
      containers:
        - name: node
          image: {{ printf "%s:%s" $repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - join
            - --key=/run/secrets/gradmesh/mesh.key
            - --state-dir=/var/lib/gradmesh/node
            - --peer={{ $name }}.{{ .Release.Namespace }}.svc:{{ .Values.ports.mesh }}
            - --listen={{ ternary "/ip6/::" "/ip4/0.0.0.0" $ipv6 }}/tcp/{{ .Values.ports.mesh }}
            - --no-mdns
            - --gpus={{ .Values.gpu.count }}
            - --http={{ .Values.ports.http }}
            - "--http-host={{ ternary "::" "0.0.0.0" $ipv6 }}"
            - --allow-host=$(POD_NAME).{{ $name }}
            - --allow-host=$(POD_NAME).{{ $name }}.{{ .Release.Namespace }}.svc
            {{- if (.Values.autoscaling).enabled }}
            - --hand-over
            {{- end }}
            {{- range $key, $value := .Values.nodeLabels }}
            - {{ printf "--label=%s=%s" $key $value | quote }}
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # Commands under `kubectl exec` look for the node in $XDG_STATE_HOME/gradmesh.
            - name: XDG_STATE_HOME
              value: /var/lib
            - name: HOME
              value: /var/lib/gradmesh
            {{- range $variable, $key := dict "GRADMESH_HTTP_TOKEN" "http-token" "GRADMESH_METRICS_TOKEN" "metrics-token" }}
            - name: {{ $variable }}
              valueFrom:
                secretKeyRef:
                  name: {{ include "gradmesh.secretName" $ }}
                  key: {{ $key }}
            {{- end }}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with .Values.envFrom }}
          envFrom:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          workingDir: /var/lib/gradmesh
          ports:
            - name: mesh
              containerPort: {{ .Values.ports.mesh }}
            - name: http
              containerPort: {{ .Values.ports.http }}
          {{- range $probe, $path := dict "startupProbe" "/healthz" "livenessProbe" "/healthz" "readinessProbe" "/readyz" }}
          {{ $probe }}:
            {{- merge (dict "httpGet" (dict "path" $path "port" "http")) (get $.Values $probe | default dict) | toYaml | nindent 12 }}
          {{- end }}
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            {{- include "gradmesh.resources" . | nindent 12 }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - name: state
              mountPath: /var/lib/gradmesh
            - name: key
              mountPath: /run/secrets/gradmesh
              readOnly: true
            - name: shm
              mountPath: /dev/shm
            - name: tmp
              mountPath: /tmp
            {{- with .Values.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: key
          secret:
            secretName: {{ include "gradmesh.secretName" . }}
            # This is 0440. The file belongs to root and to the pod's fsGroup.
            defaultMode: 288
            items:
              - key: mesh.key
                path: mesh.key
        - name: shm
          emptyDir:
            medium: Memory
            sizeLimit: {{ .Values.shmSize }}
        - name: tmp
          emptyDir: {}
        {{- if not .Values.persistence.enabled }}
        - name: state
          emptyDir: {}
        {{- end }}
        {{- with .Values.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  {{- if .Values.persistence.enabled }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
  {{- end }}
