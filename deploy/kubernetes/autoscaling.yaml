# KEDA keeps one slot for each task that runs or waits for a slot, within the limits below.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: worker
spec:
  scaleTargetRef:
    name: worker
  minReplicaCount: 1
  maxReplicaCount: 16
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus-server.monitoring.svc  # your Prometheus
        query: sum(plesio_queue_ready{namespace="plesio"}) + sum(plesio_slots_busy{namespace="plesio"})
        threshold: "2"  # the slots of one worker
        ignoreNullValues: "false"  # keep the workers while the pool does not answer
