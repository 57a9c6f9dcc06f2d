# ../prometheus/prometheus.yml, adapted to the addresses in compose.yaml.
global:
  scrape_interval: 5s
  evaluation_interval: 5s
rule_files: [rules.yml]
scrape_configs:
  - job_name: rsc
    basic_auth: { username: prometheus, password: change-me-as-well }
    static_configs:
      - targets: [coordinator-a:8080, coordinator-b:8080]
