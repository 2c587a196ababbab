# Scales worker.yaml by its backlog. It needs KEDA, and a broker that Prometheus scrapes.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: shop-worker
spec:
  scaleTargetRef:
    name: shop-worker
  minReplicaCount: 0
  maxReplicaCount: 10
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus.monitoring:9090
        # Every broker of a database reports the same numbers, so take the maximum.
        query: >-
          sum(max by (queue) (
            mqlite_queue_backlog{job="mqlite", queue=~"default"} * (1 - mqlite_queue_paused)
          ))
        # Jobs for each worker.
        threshold: "20"
        # Missing metrics are an error, and do not stop the workers.
        ignoreNullValues: "false"
