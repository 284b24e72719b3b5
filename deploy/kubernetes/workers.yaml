# The Deployment names no number of replicas, because autoscaling.yaml sets it.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: worker
spec:
  selector:
    matchLabels: {app: plesio-worker}
  template:
    metadata:
      labels: {app: plesio-worker}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      terminationGracePeriodSeconds: 45  # running tasks get 30 s to finish
      containers:
        - name: worker
          image: plesio
          args:
            - plesio
            - worker
            - --join=coordinator-0.coordinator:7710,coordinator-1.coordinator:7710
            - --token-file=runs/token
            - --slots=2  # keep this equal to the threshold in autoscaling.yaml
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          env:
            - name: POOL_TOKEN
              valueFrom: {secretKeyRef: {name: plesio, key: token}}
            - {name: OMP_NUM_THREADS, value: "1"}
          resources:
            requests: {cpu: "2", memory: 2Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: worker
spec:
  maxUnavailable: 25%
  selector:
    matchLabels: {app: plesio-worker}
