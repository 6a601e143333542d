# Prometheus' configuration for three nodes on this machine, started for example with
#   harness leaderboard serve --metrics 9464
# Each node serves metrics at its own address: on loopback, node i is at 127.0.0.(10+i). On boards, use the hosts'
# addresses.
global:
  scrape_interval: 1s
  evaluation_interval: 5s

scrape_configs:
  - job_name: harness
    static_configs:
      - targets: ["127.0.0.11:9464", "127.0.0.12:9464", "127.0.0.13:9464"]
