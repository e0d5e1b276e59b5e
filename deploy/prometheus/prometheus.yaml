global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [rules.yaml]

scrape_configs:
  - job_name: kv
    static_configs:
      - targets: ["127.0.0.1:7101", "127.0.0.1:7102", "127.0.0.1:7103"]
        labels: { cluster: local }
    # For a secure cluster. docs/monitoring.md shows how to create both files.
    #scheme: https
    #tls_config: { ca_file: kv-ca.pem }
    #authorization: { credentials_file: kv.key }
