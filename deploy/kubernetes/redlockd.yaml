# Runs three proxies in front of existing Redis servers. Set `nodes.urls`, `fencing.url` and the
# image, then run:
#
#   kubectl create secret tls redlockd-tls --cert tls.crt --key tls.key   # DNS name: redlockd
#   kubectl create secret generic redlockd --from-file access.toml --from-file redis.password
#   kubectl apply -f deploy/kubernetes/redlockd.yaml
#
# With new Redis servers, the pods become ready only after limits.max_ttl. To skip that wait,
# bootstrap the cluster once, by hand. Never do this from a manifest, because it would also skip the
# quarantine after a total data loss.
#
#   kubectl exec deployment/redlockd -- redlockd bootstrap --config /etc/redlockd/redlockd.toml
#
# See docs/access-control.md for access.toml, and README.md for more on Kubernetes.
apiVersion: v1
kind: ConfigMap
metadata:
  name: redlockd
  labels: {app.kubernetes.io/name: redlockd}
data:
  redlockd.toml: |
    listen = "0.0.0.0:50051"
    metrics_listen = "0.0.0.0:9464"
    # The time until a terminating pod stops receiving connections. drain_delay plus drain_timeout
    # must be less than terminationGracePeriodSeconds.
    drain_delay = "10s"
    drain_timeout = "15s"

    [tls]
    cert_file = "/run/secrets/redlockd/tls.crt"
    key_file = "/run/secrets/redlockd/tls.key"

    [access]
    file = "/run/secrets/redlockd/access.toml"

    [nodes]
    # Independent primaries on machines that do not fail together.
    urls = ["redis://redis-1:6379", "redis://redis-2:6379", "redis://redis-3:6379", "redis://redis-4:6379", "redis://redis-5:6379"]
    password_file = "/run/secrets/redlockd/redis.password"

    [fencing]
    url = "redis://redis-fence:6379"
    password_file = "/run/secrets/redlockd/redis.password"

    [limits]
    # Change this together with the memory limit ("Memory" in docs/deployment.md).
    max_waiters = 10000

    [log]
    format = "json"
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: redlockd
  labels: {app.kubernetes.io/name: redlockd}
spec:
  replicas: 3
  selector:
    matchLabels: {app.kubernetes.io/name: redlockd}
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      labels: {app.kubernetes.io/name: redlockd}
    spec:
      # The proxy uses neither the Kubernetes API nor service environment variables.
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        # The group that owns the mounted secrets.
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          # Ignores control-plane and cordoned machines. They would count as having no proxy, so no
          # other machine could run a second one, and a rollout or drain would never finish.
          nodeTaintsPolicy: Honor
          # Spreads each revision separately, so that the pods are still spread after a rollout.
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: {app.kubernetes.io/name: redlockd}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          nodeTaintsPolicy: Honor
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: {app.kubernetes.io/name: redlockd}
      containers:
        - name: redlockd
          image: registry.example/redlockd:0.3.0
          args: [serve, --config, /etc/redlockd/redlockd.toml]
          ports:
            - {name: grpc, containerPort: 50051}
            - {name: metrics, containerPort: 9464}
          # Liveness ignores the Redis servers, because restarting the proxy would not fix them.
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: "/readyz?exclude=full&exclude=counter", port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
          # There is no CPU limit, because a throttled proxy renews leases late.
          resources:
            requests: {cpu: 250m, memory: 64Mi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/redlockd, readOnly: true}
            - {name: secrets, mountPath: /run/secrets/redlockd, readOnly: true}
      volumes:
        - name: config
          configMap: {name: redlockd}
        - name: secrets
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: redlockd}
              - secret: {name: redlockd-tls}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: redlockd
  labels: {app.kubernetes.io/name: redlockd}
spec:
  maxUnavailable: 1
  # No pod is ready while Redis has no quorum. That must not block a node drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/name: redlockd}
---
apiVersion: v1
kind: Service
metadata:
  name: redlockd
  labels: {app.kubernetes.io/name: redlockd}
spec:
  selector: {app.kubernetes.io/name: redlockd}
  ports:
    # Without appProtocol, Istio concludes from the name that the port serves plaintext HTTP/2.
    - {name: grpc, port: 50051, targetPort: grpc, appProtocol: tls}
    - {name: metrics, port: 9464, targetPort: metrics}
---
# Any pod may call the API, subject to the access file. The metrics port is restricted here instead.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: redlockd
  labels: {app.kubernetes.io/name: redlockd}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: redlockd}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - namespaceSelector: {}
      ports:
        - {port: grpc}
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports:
        - {port: metrics}
  egress:
    # DNS.
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
    # The usual ports. Add any other that a Redis server or the trace collector uses.
    - ports:
        - {port: 6379}   # Redis
        - {port: 6380}   # Redis with TLS
        - {port: 26379}  # Sentinel
        - {port: 4317}   # OTLP trace export
