# See "Running on Kubernetes" in docs/deployment.md. The chart creates no Redis server and no Secret.

image:
  # Required. Build the image from the repository's Dockerfile.
  repository: ""
  # Defaults to the chart's appVersion. Quote a tag such as "1.10" or "007", which YAML would change.
  tag: ""
  # Pins the image, as in sha256:HEX.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

replicaCount: 2

redis:
  # One server, several independent ones, or one redis+cluster:// or redis+sentinel:// URL, without
  # passwords. Required unless the variable REDLOCKD_NODES_URLS or configFile has the URLs.
  urls: []
  # By default, locking stops for limits.max_ttl after Redis has lost data. `resume` continues at
  # once, and can grant a lost lock twice. Set it only for an anonymous server, a cache that evicts
  # keys, or a service that hides its failovers (docs/redis-setups.md).
  onDataLoss: ""
  passwordSecret: {name: "", key: password}
  sentinelPasswordSecret: {name: "", key: password}
  # The CAs that verify rediss:// servers, instead of those in the image.
  caSecret: {name: "", key: ca.crt}

tls:
  # A Secret of type kubernetes.io/tls, which enables TLS on the API port.
  secretName: ""

# The access file (docs/access-control.md). Without it, every pod can take every lock.
accessSecret: {name: "", key: access.toml}

# Admits only this namespace to the API, and only the namespace `monitoring` to the metrics.
networkPolicy: {enabled: false}

# Further keys of redlockd.toml (docs/configuration.md). They are stored in a ConfigMap.
# An IPv6 cluster needs `listen` and `metrics_listen` (see README.md).
config:
  # Together, these two must be less than terminationGracePeriodSeconds.
  drain_delay: 10s
  drain_timeout: 15s
  limits:
    # Change this together with the memory limit ("Memory" in docs/deployment.md).
    max_waiters: 10000
  log:
    format: json

# A file that the proxy loads instead of the chart's, such as one that a sidecar writes.
configFile: ""

# Added to the proxy's container.
env: []
envFrom: []
volumeMounts: []
# Added to the pod. The chart's own volume is named `config`.
volumes: []
initContainers: []
extraContainers: []

serviceAccount:
  create: false
  # Defaults to the Deployment's name with `create`, and otherwise to the namespace's default.
  name: ""
  annotations: {}
  # Mounts the token for the Kubernetes API, which the proxy itself does not use.
  automount: false

podSecurityContext:
  runAsNonRoot: true
  # Set these three to null where the platform assigns the IDs, as OpenShift does.
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

terminationGracePeriodSeconds: 30

# Merged into the default probe, which gets /readyz?exclude=full&exclude=counter every 2 seconds.
readinessProbe: {}

# There is no CPU limit, because a throttled proxy renews leases late.
resources:
  requests: {cpu: 250m, memory: 64Mi}
  limits: {memory: 2Gi}

podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
# Added to the chart's constraint for kubernetes.io/hostname, unless one has that key. The
# labelSelector defaults to this release's pods. For example:
#   - {topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway}
topologySpreadConstraints: []

# These two need the Prometheus Operator. Set the labels that your Prometheus selects.
podMonitor: {enabled: false, labels: {}}
# The rules cover all proxies that a Prometheus scrapes, so enable them in only one release.
prometheusRule:
  enabled: false
  labels: {}
  # The address of your copy of docs/troubleshooting.md. Each alert links to its section there.
  runbookUrl: ""
