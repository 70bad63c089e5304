apiVersion: v1
kind: Service
metadata:
  {{- include "gradmesh.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  # A node looks for the others while it starts, so the name must also resolve to pods that are not ready yet.
  publishNotReadyAddresses: true
  ipFamilies: [{{ .Values.ipFamily }}]
  selector:
    {{- include "gradmesh.selector" . | nindent 4 }}
  ports:
    - name: mesh
      port: {{ .Values.ports.mesh }}
    - name: http
      port: {{ .Values.ports.http }}
