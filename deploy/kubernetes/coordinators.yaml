# Two equal pods. The pod that holds the lease in PostgreSQL leads, and the other one is the standby.
# Neither has --standby, because one of them must begin the journal. They need no volume.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: coordinator
spec:
  serviceName: coordinator
  replicas: 2
  podManagementPolicy: Parallel
  minReadySeconds: 30  # in an update, DNS caches learn a new pod's address before the other pod ends
  selector:
    matchLabels: {app: plesio-coordinator}
  template:
    metadata:
      labels: {app: plesio-coordinator}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {app: plesio-coordinator}
      containers:
        - name: coordinator
          image: plesio
          args: [plesio, up, --listen, "0.0.0.0:7710", --workers, "0", --token-file, runs/token]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          env:
            - name: POOL_TOKEN
              valueFrom: {secretKeyRef: {name: plesio, key: token}}
            - name: PLESIO_STORE  # the same as --store, but the password stays out of the arguments
              valueFrom: {secretKeyRef: {name: plesio, key: store}}
          ports:
            - {name: pool, containerPort: 7710}
          readinessProbe:  # a standby refuses connections, so this asks whether the pod reaches the leader
            exec:
              command: [plesio, tasks, workers]
            periodSeconds: 20
            timeoutSeconds: 15
          resources:
            requests: {cpu: "1", memory: 1Gi}
---
# Gives each pod a name. Workers and clients list both names, and find the leader themselves.
apiVersion: v1
kind: Service
metadata:
  name: coordinator
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: plesio-coordinator}
  ports:
    - {name: pool, port: 7710}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: coordinator
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: plesio-coordinator}
