# Three independent Redis primaries, each on its own machine. Their append-only files keep long holds,
# such as the markers of daily jobs, through a restart of all three.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: redlockd-redis
  labels: {app.kubernetes.io/name: redlockd-redis}
spec:
  replicas: 3
  serviceName: redlockd-redis
  # A pod becomes ready only with a quorum, so the pods must not wait for each other to start.
  podManagementPolicy: Parallel
  # A rolling update would ignore the disruption budget, and replace a pod while another one is down.
  # Evict the pods to apply a change (see ../kubernetes/README.md).
  updateStrategy:
    type: OnDelete
    # Removes the default of an existing StatefulSet, which is invalid with OnDelete.
    rollingUpdate: null
  selector:
    matchLabels: {app.kubernetes.io/name: redlockd-redis}
  template:
    metadata:
      labels: {app.kubernetes.io/name: redlockd-redis}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        # The group that owns the volume.
        fsGroup: 999
        seccompProfile: {type: RuntimeDefault}
      # An evicted pod waits for a free machine. If it joined another Redis pod, it would stay there,
      # and the failure of that machine would stop all locking.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: redlockd-redis}
      containers:
        - name: redis
          image: redis:7
          # The network policy restricts access. Eviction is disabled, because it would delete
          # locks.
          args: [redis-server, --protected-mode, "no", --maxmemory, 64mb, --maxmemory-policy, noeviction,
                 --save, "", --appendonly, "yes", --appendfsync, always]
          workingDir: /data
          volumeMounts:
            - {name: data, mountPath: /data}
          ports:
            - {name: redis, containerPort: 6379}
          # The pod is ready only while it votes: its membership record names this process, not the
          # one that wrote the append-only file, and shows no recovery in progress. The disruption
          # budget therefore blocks the next eviction until the locks have been copied to this pod.
          readinessProbe:
            exec:
              command:
                - sh
                - -c
                - |
                  id=$(redis-cli INFO server | grep -o '^run_id:[0-9a-f]*') &&
                    redis-cli GET redlockd:member | grep " run_id=${id#run_id:} " | grep -qv ' joining='
            periodSeconds: 2
            timeoutSeconds: 2
          resources:
            requests: {cpu: 50m, memory: 32Mi}
            # A rewrite of the append-only file can copy the whole data set.
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 1Gi}
---
apiVersion: v1
kind: Service
metadata:
  name: redlockd-redis
  labels: {app.kubernetes.io/name: redlockd-redis}
spec:
  # Gives each pod its own DNS name as soon as it starts. Proxies must reach a pod before it can
  # become ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: redlockd-redis}
  ports:
    - {name: redis, port: 6379, targetPort: redis}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: redlockd-redis
  labels: {app.kubernetes.io/name: redlockd-redis}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: redlockd-redis}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: redlockd-redis
  labels: {app.kubernetes.io/name: redlockd-redis}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: redlockd-redis}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: redlockd}
      ports:
        - {port: redis}
