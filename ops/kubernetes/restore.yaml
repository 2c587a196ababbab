# A pod that holds the broker's volume while the broker is scaled to nothing, to put a snapshot
# there: docs/operations.md. It is in no kustomization, and is deleted when that is done.
apiVersion: v1
kind: Pod
metadata:
  name: mqlite-restore
  labels:
    app.kubernetes.io/name: mqlite-restore
spec:
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: 1
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: shell
      image: registry.example.com/mqlite:0.14.0
      command: ["sleep", "infinity"]
      env:
        - name: MQLITE_DB
          value: file:/data/mq.db
      resources:
        limits:
          memory: 512Mi
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: ["ALL"]
      volumeMounts:
        - name: data
          mountPath: /data
  volumes:
    - name: data
      persistentVolumeClaim:
        claimName: data-mqlite-0
