# Example alert rules for Prometheus. Scrape /metrics of every host, which `serve --monitor 0.0.0.0:9466` exposes, and
# add this file to `rule_files`. Every host reports all jobs, so the rules take the maximum over the hosts.
groups:
  - name: checkpoint-store
    rules:
      - alert: CheckpointStoreUnavailable
        expr: max(checkpoint_store_available) == 0 or absent(checkpoint_store_available)
        for: 1m
        annotations:
          summary: No host can store checkpoints. Run `checkpoint-store status`.
      - alert: CheckpointStoreDegraded
        expr: min(checkpoint_store_healthy) == 0
        for: 10m
        annotations:
          summary: A host is not working, or a checkpoint or a save has too few copies. Run `checkpoint-store status`.
      - alert: JobFailed
        # A Flower app is in this state after an exception of its ServerApp.
        expr: max by (name) (checkpoint_store_job_state{state="failed"}) == 1
        for: 2m
        annotations:
          summary: Job {{ $labels.name }} has failed, and has no standby. `checkpoint-store jobs` shows its last error.
      - alert: MachineCannotTrain
        expr: max by (name, state) (checkpoint_store_job_machines{state=~"unreachable|rejected|broken"}) > 0
        for: 10m
        annotations:
          summary: A machine of job {{ $labels.name }} is {{ $labels.state }}. `checkpoint-store jobs` shows which, and why.
      - alert: JobStoresNothing
        # Use a few times the job's interval between checkpoints. A job that has never stored one has no age.
        expr: >
          max by (name) (checkpoint_store_job_state{state="running"}) == 1
          unless max by (name) (checkpoint_store_job_checkpoint_age_seconds) < 1800
        for: 30m
        annotations:
          summary: Job {{ $labels.name }} is running, but has stored no checkpoint for at least half an hour.
      - alert: JobReplicasLag
        # Use the amount of training that you can afford to repeat.
        expr: max by (name) (checkpoint_store_job_replication_lag_seconds) > 900
        for: 1m
        annotations:
          summary: The last 15 minutes of saves of job {{ $labels.name }} are only on its training program's host.
      - alert: JobKeepsRestarting
        expr: max by (name) (delta(checkpoint_store_job_restarts[30m])) > 5
        annotations:
          summary: Job {{ $labels.name }} has restarted more than five times in half an hour.
