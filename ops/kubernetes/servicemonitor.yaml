# For the Prometheus Operator (monitoring.coreos.com); managed collectors have kinds of their own.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: mqlite
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: mqlite
  endpoints:
    - port: http
      path: /metrics
      params:
        compact: ["true"]
      interval: 15s
      scrapeTimeout: 10s
      authorization:
        type: Bearer
        credentials:
          name: mqlite-monitor
          key: token
