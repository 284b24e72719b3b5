# Serves the pool's metrics to Prometheus. It is a client of the pool, so it follows the leader.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: metrics
spec:
  replicas: 1
  strategy: {type: Recreate}  # with two pods, the autoscaler would count each task twice
  selector:
    matchLabels: {app: plesio-metrics}
  template:
    metadata:
      labels: {app: plesio-metrics}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "7790"}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: metrics
          image: plesio
          args:
            - plesio
            - metrics
            - pool
            - --to=coordinator-0.coordinator:7710,coordinator-1.coordinator:7710
            - --token-file=runs/token
            - --listen=0.0.0.0:7790
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          env:
            - name: POOL_TOKEN
              valueFrom: {secretKeyRef: {name: plesio, key: token}}
          ports:
            - {name: metrics, containerPort: 7790}
          resources:
            requests: {cpu: 50m, memory: 128Mi}
