# Prometheus of the local stack. The job is what any Prometheus needs: change the target, and
# the file with the monitor's token, which has nothing else in it. Where that file is not,
# `promtool check config --syntax-only` checks the rest.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - rules.yml

scrape_configs:
  - job_name: mqlite
    # Plain HTTP; https where a proxy ends TLS before the broker.
    scheme: http
    metrics_path: /metrics
    params:
      compact: ["true"]
    scrape_timeout: 10s
    authorization:
      type: Bearer
      credentials_file: /run/secrets/mqlite-monitor.token
    static_configs:
      - targets: ["broker:6754"]
