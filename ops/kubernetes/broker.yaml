apiVersion: v1
kind: Service
metadata:
  name: mqlite
  labels:
    app.kubernetes.io/name: mqlite
spec:
  selector:
    app.kubernetes.io/name: mqlite
  ports:
    - name: http
      port: 6754
      targetPort: http
---
# A StatefulSet of one, because the file is on one machine: it never starts a pod before the old one
# of that name is gone. Do not raise the number of replicas.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: mqlite
  labels:
    app.kubernetes.io/name: mqlite
spec:
  replicas: 1
  serviceName: mqlite
  selector:
    matchLabels:
      app.kubernetes.io/name: mqlite
  template:
    metadata:
      labels:
        app.kubernetes.io/name: mqlite
    spec:
      automountServiceAccountToken: false
      # More than the broker takes to finish what it has begun.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      initContainers:
        - name: migrate
          image: registry.example.com/mqlite:0.14.0
          args: ["migrate"]
          env:
            - &database
              name: MQLITE_DB
              value: file:/data/mq.db
          resources: &resources
            requests:
              cpu: 100m
              memory: 128Mi
            limits:
              memory: 512Mi
          securityContext: &restrictions
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - &data
              name: data
              mountPath: /data
      containers:
        - name: broker
          image: registry.example.com/mqlite:0.14.0
          args: ["serve", "--addr", ":6754"]
          env:
            - *database
            - name: MQLITE_METRICS
              value: "on"
            - name: MQLITE_TOKENS_FILE
              value: /etc/mqlite/tokens
            - name: MQLITE_MONITOR_TOKENS_FILE
              value: /etc/mqlite/monitor-token
          ports:
            - name: http
              containerPort: 6754
          # After a crash, the broker recovers its write-ahead log before it listens. The liveness
          # probe does not run meanwhile.
          startupProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 900
          # Neither follows a full disk, which a restart does not free.
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 5
          livenessProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources: *resources
          securityContext: *restrictions
          volumeMounts:
            - *data
            - name: tokens
              mountPath: /etc/mqlite
              readOnly: true
      volumes:
        - name: tokens
          projected:
            defaultMode: 0440
            sources:
              - secret:
                  name: mqlite
                  items: [{key: tokens, path: tokens}]
              - secret:
                  name: mqlite-monitor
                  items: [{key: token, path: monitor-token}]
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        # A block volume: SQLite's write-ahead log does not work on a network file system.
        accessModes: ["ReadWriteOnce"]
        resources:
          requests:
            # Kubernetes refuses a later change here; docs/deployment.md says how to add space.
            storage: 10Gi
