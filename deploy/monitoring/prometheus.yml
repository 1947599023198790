# How a Prometheus reads a whole cluster of Berth. Change the address of the masters; name all of them, so that new nodes are found
# while one is away. docs/operate/monitoring.md says where the certificate comes from.

rule_files:
  - berth-alerts.yml

scrape_configs:
  - job_name: berth-masters
    honor_labels: true                # `job` in Berth's metrics is the number of a job
    tls_config: &master
      ca_file: /etc/prometheus/berth/ca.pem
      cert_file: /etc/prometheus/berth/identity.pem
      key_file: /etc/prometheus/berth/identity.pem
      server_name: master.berth
    http_sd_configs:
      - url: https://10.0.0.1:7600/targets?role=master
        tls_config: *master

  - job_name: berth-nodes
    honor_labels: true
    tls_config:
      ca_file: /etc/prometheus/berth/ca.pem
      cert_file: /etc/prometheus/berth/identity.pem
      key_file: /etc/prometheus/berth/identity.pem
      server_name: node.berth
    http_sd_configs:
      - url: https://10.0.0.1:7600/targets?role=node
        tls_config: *master
    #relabel_configs:                 # labels of nodes ([labels] of agents), here `zone`, become labels of all their series
    #  - source_labels: [__meta_berth_label_zone]
    #    target_label: zone

  #- job_name: berth-bridges          # for a Prometheus in Kubernetes, and the chart's `bridge.metrics`
  #  kubernetes_sd_configs:
  #    - role: pod
  #      selectors: [{role: pod, label: "app.kubernetes.io/name=berth,app.kubernetes.io/component=bridge"}]
  #  relabel_configs:
  #    - {source_labels: [__meta_kubernetes_pod_container_port_name], regex: metrics, action: keep}

# With a token instead of a certificate: leave out cert_file and key_file, and write beside every tls_config
#     authorization:
#       credentials_file: /etc/prometheus/berth/token
