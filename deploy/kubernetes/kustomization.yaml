# kubectl apply -k deploy/kubernetes; see docs/guides/kubernetes.md
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: plesio
images:
  - name: plesio
    newName: registry.example.com/plesio  # your image
    newTag: "1"
resources:
  - coordinators.yaml
  - workers.yaml
  - metrics.yaml
  - autoscaling.yaml  # needs KEDA and Prometheus
