# Scrapes the two proxies of docker-compose.yml and evaluates alerts.yml. For other proxies, list
# their metrics_listen addresses below, and keep the job name redlockd, which the rules expect.
# metrics_listen must be reachable from Prometheus, and is on loopback by default.
# Alerts appear on the Prometheus /alerts page. For notifications, configure an Alertmanager under
# `alerting`.
global:
  scrape_interval: 5s
  scrape_timeout: 4s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: redlockd
    static_configs:
      - targets:
          - proxy-1:9464
          - proxy-2:9464
