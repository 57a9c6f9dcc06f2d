# Minimal configuration for the alerts and the dashboard. Merge it into your own.
global:
  scrape_interval: 5s
  evaluation_interval: 5s
rule_files:
  - rules.yml
scrape_configs:
  # The rules depend on this job name.
  - job_name: rsc
    metrics_path: /metrics
    # A user with the role MONITOR. `rsc init` creates this one, and writes its password to the file.
    basic_auth: { username: prometheus, password_file: /etc/rsc/prometheus.password }
    static_configs:
      - targets: [127.0.0.1:8080]
