# Workers on PostgreSQL. Any number may run, and they need no Service or volume.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-worker
spec:
  replicas: 2
  strategy:
    rollingUpdate:
      maxUnavailable: 0
  selector:
    matchLabels:
      app.kubernetes.io/name: shop-worker
  template:
    metadata:
      labels:
        app.kubernetes.io/name: shop-worker
    spec:
      # More than --drain-timeout and the 10 s that stop hooks may take.
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile:
          type: RuntimeDefault
      volumes:
        - name: tmp
          emptyDir: {}
      containers:
        - name: worker
          image: registry.example.com/shop:1
          # At the memory limit below, Kubernetes kills all jobs. The lower limit stops only the large one.
          command: ["mqlite", "worker", "shop.tasks:app", "--log-format", "json", "--drain-timeout", "30s", "--max-memory-per-child", "350MB"]
          envFrom:
            - secretRef:
                name: shop
          volumeMounts:
            - name: tmp
              mountPath: /tmp
          resources:
            requests:
              cpu: 250m
              memory: 256Mi
            limits:
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          # A rollout stops an old pod only when a new one can run jobs.
          startupProbe:
            exec:
              command: ["mqlite", "health", "--app", "shop.tasks:app"]
            periodSeconds: 10
            timeoutSeconds: 20
            failureThreshold: 18
          # The check also fails while the database is down, so it tolerates five minutes.
          livenessProbe:
            exec:
              command: ["mqlite", "health", "--app", "shop.tasks:app"]
            periodSeconds: 60
            timeoutSeconds: 20
            failureThreshold: 5
