global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [rules.yml]

alerting:
  alertmanagers:
    - static_configs:
        - targets: ['127.0.0.1:9093']

scrape_configs:
  # The rules rely on the job's name and on the label `cluster`. Add one entry to static_configs for each cluster.
  - job_name: covey
    static_configs:
      - targets: ['192.0.2.1:9464', '192.0.2.2:9464', '192.0.2.3:9464']
        labels: {cluster: production}
