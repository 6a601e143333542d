aggregator:
  defaults: plan/defaults/aggregator.yaml
  settings:
    rounds_to_train: 12
    # All that changes goes into the folder of `checkpoint-store run`.
    best_state_path: state/best.pbuf
    last_state_path: state/last.pbuf
    persistent_db_path: state/tensor.db

collaborator:
  defaults: plan/defaults/collaborator.yaml
  settings:
    # As in OpenFL's own templates.
    use_delta_updates: false
    opt_treatment: RESET

network:
  defaults: plan/defaults/network.yaml
  settings:
    # The proxy.
    agg_addr: 10.0.0.100
    agg_port: 50051
    use_tls: false
    client_reconnect_interval: 1

data_loader:
  template: regression.Samples

task_runner:
  template: regression.Trainer

assigner:
  template: openfl.component.RandomGroupedAssigner
  settings:
    task_groups:
      - name: learning
        percentage: 1.0
        tasks: [validate, train]

tasks:
  validate:
    function: validate
    kwargs: {}
  train:
    function: train
    kwargs: {}
