# Runs two proxies and three small Redis nodes with the quorum counter. Set the image, then run:
#
#   kubectl create namespace locks
#   kubectl apply -n locks -k deploy/kubernetes-small
#
# When all pods are running (they are not ready yet), bootstrap the new cluster once, by hand:
#
#   kubectl exec -n locks deployment/redlockd -- redlockd bootstrap --config /etc/redlockd/redlockd.toml
#
# The Redis pods need three machines and a default StorageClass. ../kubernetes/README.md has the
# operator commands, such as `unhold`. Before an upgrade, follow CHANGELOG.md.
#
# This setup has no TLS, passwords or access file. Every pod in the namespace can take any lock, and
# a network policy blocks all other pods.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../kubernetes, redis.yaml]
patches:
  - path: proxies.yaml
  # A pod that mounts the ConfigMap `redlockd` must never start with these Redis addresses. See
  # "Upgrading kubernetes-small" in CHANGELOG.md.
  - target: {kind: ConfigMap, name: redlockd}
    patch: |
      - {op: replace, path: /metadata/name, value: redlockd-small}
  - target: {kind: Service, name: redlockd}
    patch: |
      - {op: remove, path: /spec/ports/0/appProtocol}
images:
  - {name: registry.example/redlockd, newTag: 0.3.0}
