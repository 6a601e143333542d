# A training job that survives the loss of its pods. Change the lines marked EDIT; README.md has the commands.
#
# Five daemons form the cluster: one beside each of the two training programs, and three that have volume claims. Those three are a
# quorum by themselves, so the training programs' pods may come and go, and the result outlives the Job.
apiVersion: batch/v1
kind: Job
metadata:
  name: trainer
spec:
  # One pod trains, and the other is its standby. The index gives each its host name and its key.
  completionMode: Indexed
  completions: 2
  parallelism: 2
  # Two pods must not run with the same key.
  podReplacementPolicy: Failed
  # With cgroup v2, running out of memory kills `run` together with the command, so only a new pod can try again. After other
  # failures, `run` first tries three times by itself.
  backoffLimit: 8
  podFailurePolicy:
    rules:
      # Evicted, preempted, or on a node that is gone.
      - action: Ignore
        onPodConditions: [{type: DisruptionTarget, status: "True"}]
      # Deleted: `run` exits with 143 after SIGTERM.
      - action: Ignore
        onExitCodes: {containerName: trainer, operator: In, values: [143]}
  template:
    metadata:
      labels: {app: checkpoint-store, role: trainer}
    spec:
      subdomain: hosts
      restartPolicy: Never
      automountServiceAccountToken: false
      # The command has 30 s to save. The rest is for copying that save to the other pods.
      terminationGracePeriodSeconds: 120
      securityContext:
        runAsNonRoot: true
        fsGroup: 10000
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: checkpoint-store, role: trainer}
      containers:
        - name: trainer
          image: trainer # EDIT
          imagePullPolicy: IfNotPresent
          command: [checkpoint-store, run, --job, training, --dir, ckpt, --]
          args: [python3, -u, /app/train.py] # EDIT
          resources:
            requests: {cpu: 100m, memory: 256Mi} # EDIT
          workingDir: /work
          env:
            - {name: HOME, value: /work}
            - {name: CHECKPOINT_STORE_OWNER, value: "10000"}
          securityContext:
            # Not the daemon's user, who could add a host and so obtain a key.
            runAsUser: 1000
            runAsGroup: 1000
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: work, mountPath: /work}
      initContainers:
        - name: daemon
          # A sidecar: it is stopped only after the training program has saved and exited.
          restartPolicy: Always
          image: checkpoint-store # EDIT
          imagePullPolicy: IfNotPresent
          args:
            - serve
            - --cluster=/etc/checkpoint-store/cluster.toml
            - --key=/etc/checkpoint-store/node.key
            - --store=/data/checkpoints
            - --monitor=0.0.0.0:9466
            - --allow-user=1000
          env:
            - name: INDEX
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/job-completion-index']"}
          ports: [{name: monitor, containerPort: 9466}]
          livenessProbe: {httpGet: {path: /livez, port: monitor}, timeoutSeconds: 5, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /readyz, port: monitor}, timeoutSeconds: 5, periodSeconds: 2}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: keys, mountPath: /etc/checkpoint-store/cluster.toml, subPath: cluster.toml}
            - {name: keys, mountPath: /etc/checkpoint-store/node.key, subPathExpr: trainer-$(INDEX)}
      volumes:
        - {name: work, emptyDir: {}}
        # No claim ties a training program to a node or a zone. A new pod copies the checkpoints from the others.
        - {name: data, emptyDir: {}}
        - name: keys
          secret:
            secretName: checkpoint-store
            defaultMode: 0400
            items:
              - {key: cluster.toml, path: cluster.toml}
              - {key: node-4.key, path: trainer-0}
              - {key: node-5.key, path: trainer-1}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: store
spec:
  serviceName: hosts
  replicas: 3
  # No pod is ready without a quorum, so none may wait for another.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: checkpoint-store, role: store}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi} # EDIT: at least six checkpoints
  template:
    metadata:
      labels: {app: checkpoint-store, role: store}
    spec:
      automountServiceAccountToken: false
      # If all pods stop at once, these stay for the training program's last save, for up to --grace seconds.
      terminationGracePeriodSeconds: 120
      securityContext:
        runAsNonRoot: true
        fsGroup: 10000
        # Otherwise every start would open the store's files to the group.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: checkpoint-store, role: store}
      containers:
        - name: daemon
          image: checkpoint-store # EDIT
          imagePullPolicy: IfNotPresent
          args:
            - serve
            - --cluster=/etc/checkpoint-store/cluster.toml
            - --key=/etc/checkpoint-store/node.key
            - --store=/data/checkpoints
            - --monitor=0.0.0.0:9466
            - --grace=110
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          ports: [{name: monitor, containerPort: 9466}]
          livenessProbe: {httpGet: {path: /livez, port: monitor}, timeoutSeconds: 5, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /readyz, port: monitor}, timeoutSeconds: 5, periodSeconds: 2}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: keys, mountPath: /etc/checkpoint-store/cluster.toml, subPath: cluster.toml}
            - {name: keys, mountPath: /etc/checkpoint-store/node.key, subPathExpr: $(POD)}
      volumes:
        - name: keys
          secret:
            secretName: checkpoint-store
            defaultMode: 0400
            items:
              - {key: cluster.toml, path: cluster.toml}
              - {key: node-1.key, path: store-0}
              - {key: node-2.key, path: store-1}
              - {key: node-3.key, path: store-2}
---
# Gives the pods names such as store-0.hosts and trainer-1.hosts.
apiVersion: v1
kind: Service
metadata:
  name: hosts
spec:
  clusterIP: None
  # The daemons must find each other to become ready.
  publishNotReadyAddresses: true
  selector: {app: checkpoint-store}
  ports: [{name: monitor, port: 9466}]
---
# Together, the two budgets keep a quorum and a training program. A single one for all five pods would block every drain once the
# Job has completed.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: store
spec:
  minAvailable: 2
  selector:
    matchLabels: {app: checkpoint-store, role: store}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: trainer
spec:
  minAvailable: 1
  selector:
    matchLabels: {app: checkpoint-store, role: trainer}
---
# The monitor port has no authentication, so only your monitoring may reach it. The kubelet's probes and `kubectl port-forward` always can.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: checkpoint-store
spec:
  podSelector:
    matchLabels: {app: checkpoint-store}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: checkpoint-store}
      ports:
        - {protocol: UDP, port: 5000}
        - {protocol: UDP, port: 8080}
        # Only with the option fast_failover.
        - {protocol: TCP, port: 5000}
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring} # EDIT: the namespace of your Prometheus
      ports:
        - {protocol: TCP, port: 9466}
