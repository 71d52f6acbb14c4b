# Runs five Redis nodes, a Redis server for the fencing counter, two proxies, and Prometheus with
# the alert rules:
#
#   docker compose up --build
#   redlockd acquire orders/42 --ttl 10s                                      # through proxy-1
#   redlockd acquire orders/42 --ttl 10s --server http://127.0.0.1:50052      # refused by proxy-2
#
# This is a demonstration. In production, each node needs its own machine. The file has no
# `version:`, so that it works with both `docker compose` v2 and docker-compose 1.29.
#
# Ports are published on loopback only, because any client that reaches a proxy can take or free any
# lock. Redis is not published. PROXY1_PORT, PROXY1_METRICS_PORT, PROXY2_PORT, PROXY2_METRICS_PORT
# and PROMETHEUS_PORT change the host ports. With 0, Docker picks a port, which `docker compose port
# proxy-1 50051` prints.

x-redis: &redis
  image: redis:7
  # Syncs every write to disk, never evicts keys, and accepts writes after a failed snapshot.
  command: ["redis-server", "--appendonly", "yes", "--appendfsync", "always", "--maxmemory-policy", "noeviction",
            "--stop-writes-on-bgsave-error", "no"]
  restart: unless-stopped

x-proxy: &proxy
  image: ${REDLOCKD_IMAGE:-redlockd:local}
  environment:
    REDLOCKD_LISTEN: 0.0.0.0:50051
    REDLOCKD_METRICS_LISTEN: 0.0.0.0:9464
    # The Docker host is no local client of a container. These two let it, and every other caller,
    # run operator commands such as `redlockd unhold NAME`, and read the status page.
    REDLOCKD_ACCESS_ENFORCE: "false"
    REDLOCKD_PAGE: public
    REDLOCKD_NODES_URLS: redis://redis-1:6379,redis://redis-2:6379,redis://redis-3:6379,redis://redis-4:6379,redis://redis-5:6379
    # `down` and `up` restart all nodes at once, after which `wait` would grant nothing for 5 minutes.
    # `resume` can grant a lost lock twice. These servers lose none, because they sync every write.
    REDLOCKD_NODES_ON_DATA_LOSS: resume
    REDLOCKD_FENCING_URL: redis://redis-fence:6379
    # Six servers sync to one disk here. Nodes on separate machines can use the default timeouts.
    REDLOCKD_NODES_TIMEOUT: 1s
    REDLOCKD_FENCING_TIMEOUT: 1s
    # Change this together with mem_limit ("Memory" in docs/deployment.md).
    REDLOCKD_LIMITS_MAX_WAITERS: "10000"
  depends_on: [redis-1, redis-2, redis-3, redis-4, redis-5, redis-fence]
  restart: unless-stopped
  # Longer than drain_delay and drain_timeout together.
  stop_grace_period: 15s
  read_only: true
  cap_drop: [ALL]
  # Docker's default seccomp profile still applies.
  security_opt: ["no-new-privileges:true"]
  mem_limit: 2g
  pids_limit: 128
  # A core dump would contain passwords and lock IDs.
  ulimits: {core: 0}

services:
  redis-1:
    <<: *redis
    volumes: ["redis-1:/data"]
  redis-2:
    <<: *redis
    volumes: ["redis-2:/data"]
  redis-3:
    <<: *redis
    volumes: ["redis-3:/data"]
  redis-4:
    <<: *redis
    volumes: ["redis-4:/data"]
  redis-5:
    <<: *redis
    volumes: ["redis-5:/data"]

  # The designated counter, which issues fencing tokens. It is not part of the quorum.
  redis-fence:
    <<: *redis
    volumes: ["redis-fence:/data"]

  proxy-1:
    <<: *proxy
    build: .
    ports:
      - "127.0.0.1:${PROXY1_PORT:-50051}:50051"
      - "127.0.0.1:${PROXY1_METRICS_PORT:-9464}:9464"

  # Reuses the image that proxy-1 builds, without pulling from a registry.
  proxy-2:
    <<: *proxy
    pull_policy: never
    ports:
      - "127.0.0.1:${PROXY2_PORT:-50052}:50051"
      - "127.0.0.1:${PROXY2_METRICS_PORT:-9465}:9464"

  prometheus:
    image: prom/prometheus
    command: ["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"]
    volumes:
      - ./deploy/prometheus/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./deploy/prometheus/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus
    ports:
      - "127.0.0.1:${PROMETHEUS_PORT:-9090}:9090"

volumes:
  redis-1:
  redis-2:
  redis-3:
  redis-4:
  redis-5:
  redis-fence:
  prometheus:
