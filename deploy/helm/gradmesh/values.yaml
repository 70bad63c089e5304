# The number of nodes at installation. Afterwards `kubectl scale` sets it, and `helm upgrade` keeps it.
# Use null to leave the field out, for tools that apply the output of `helm template`.
initialReplicas: 2

# Sets the number of nodes by the devices that the jobs could use. It needs the metric gradmesh_wanted_devices in the custom metrics API.
autoscaling:
  enabled: false
  minReplicas: 1
  maxReplicas: 8
  # The default is gpu.count, or 1 without GPUs.
  devicesPerPod: 0
  # How long the demand must stay lower before pods are removed.
  idleSeconds: 600
  # A pod also copies its checkpoints to another before it ends, so its grace period is at least this long.
  handOverSeconds: 300

image:
  # Required. No image is published; docs/deploy/containers.md explains how to build one.
  repository: ""
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# A Secret with the keys mesh.key, http-token and metrics-token. Without one, the chart generates them once and keeps them.
existingSecret: ""

gpu:
  # The GPUs of each pod. With 0, the pod trains on its CPUs.
  count: 0
  resource: nvidia.com/gpu
rdma:
  # The resource of your RDMA device plugin, such as rdma/hca_shared_devices_a. Without one, gradients travel over TCP.
  resource: ""
  count: 1
# CPU and memory. A node without a CPU limit uses all cores of its machine.
resources: {}
# The size of /dev/shm, which PyTorch and UCX use. What is stored there counts towards the memory limit.
shmSize: 1Gi

# Labels of the nodes, which jobs select with --where.
nodeLabels: {}
# Further flags of `mesh join`, such as ["--data-root", "/data"].
extraArgs: []
env: []
envFrom: []
volumes: []
volumeMounts: []

# Each pod's state folder holds its identity, jobs and checkpoints. Without persistence they are lost with the pod.
persistence:
  enabled: true
  size: 20Gi
  storageClass: ""

ports:
  mesh: 4001
  http: 8470
# IPv4 or IPv6. It must be the family of the pods' primary addresses.
ipFamily: IPv4
hostNetwork: false

# A node needs this time to save its jobs and to hand over its votes.
terminationGracePeriodSeconds: 60
# In a rolling update, a new pod gets this long to join the running jobs before the next pod stops.
minReadySeconds: 15
podDisruptionBudget:
  enabled: true
  maxUnavailable: 1
  # A pending pod uses up the budget and blocks every drain. Set this only if the cluster has room for autoscaling.maxReplicas.
  withAutoscaling: false

startupProbe:
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: 150
readinessProbe:
  periodSeconds: 5
  timeoutSeconds: 5
  failureThreshold: 3
livenessProbe:
  periodSeconds: 15
  timeoutSeconds: 10
  failureThreshold: 8

# Needs the Prometheus Operator.
podMonitor:
  enabled: false
  interval: 30s
  labels: {}

# Allows traffic between the pods, and from the peers in httpFrom to the HTTP port. It refuses all other incoming traffic.
networkPolicy:
  enabled: false
  httpFrom: []

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  # The volumes belong to root. This group lets the node read the key and write its state.
  fsGroup: 10001
  # Otherwise every restart would make the node's private files readable by the group.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]

serviceAccountName: ""
runtimeClassName: ""
priorityClassName: ""
podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
affinity: {}
topologySpreadConstraints: []
