# Patches for ../kubernetes/redlockd.yaml.
apiVersion: v1
kind: ConfigMap
metadata:
  name: redlockd
data:
  redlockd.toml: |
    listen = "0.0.0.0:50051"
    metrics_listen = "0.0.0.0:9464"
    drain_delay = "10s"
    drain_timeout = "15s"

    [nodes]
    urls = [
      "redis://redlockd-redis-0.redlockd-redis:6379",
      "redis://redlockd-redis-1.redlockd-redis:6379",
      "redis://redlockd-redis-2.redlockd-redis:6379",
    ]

    [fencing]
    counter = "quorum"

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
spec:
  replicas: 2
  # A selector is immutable, so this label makes `kubectl apply` reject a Deployment without it. That
  # one uses other Redis servers, and a rolling update would run two lock services at once.
  selector:
    matchLabels: {app.kubernetes.io/component: proxy}
  template:
    metadata:
      labels: {app.kubernetes.io/component: proxy}
    spec:
      containers:
        - name: redlockd
          volumeMounts:
            - {mountPath: /run/secrets/redlockd, $patch: delete}
      volumes:
        - {name: secrets, $patch: delete}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: redlockd
spec:
  ingress:
    - from:
        - podSelector: {}
      ports:
        - {port: grpc}
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports:
        - {port: metrics}
