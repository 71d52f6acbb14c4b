# Two proxies and three small Redis servers, which count the tokens too, in a namespace of their own. Set the image, and then:
#
#   kubectl create namespace locks
#   kubectl apply -n locks -k deploy/kubernetes-small
#
# and once, when all pods run, by hand, that the cluster is new:
#
#   kubectl exec -n locks deployment/redlockd -- redlockd bootstrap --config /etc/redlockd/redlockd.toml
#
# There are no certificates, passwords or access file: every pod of the namespace can take every lock, and no other pod can.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../kubernetes, redis.yaml]
patches: [{path: proxies.yaml}]
images:
  - {name: registry.example/redlockd, newTag: 0.1.0}
