# Ten idle pods. The controller starts one node in each; see README.md.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: harness
  labels: {app: harness}
spec:
  serviceName: harness
  replicas: 10
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: harness}
  template:
    metadata:
      labels: {app: harness}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 5
      # Spread the pods over the hosts, one per host if possible.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: harness}
      containers:
        - name: node
          # Built from scripts/docker/Dockerfile.
          image: harness
          imagePullPolicy: IfNotPresent
          command: [sleep, infinity]
          securityContext:
            # The binary has these file capabilities for packet capture, and the kernel refuses to run it without them.
            capabilities:
              add: [NET_ADMIN, NET_RAW]
          resources:
            # Small enough for ten pods on two cores. Request a core for each if you measure times.
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 1Gi}
---
apiVersion: v1
kind: Service
metadata:
  name: harness
spec:
  clusterIP: None
  selector: {app: harness}
  ports:
    - {name: learning, protocol: UDP, port: 8080}
    - {name: replication, protocol: UDP, port: 5000}
