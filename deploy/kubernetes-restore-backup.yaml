# Restores the file of kubernetes-backup.yaml after a total loss. See docs/operating/backups.md. If you have an archive, use
# kubernetes-restore.yaml instead, which also restores the writes since the last backup.
#
# The pods of the shop must run, with empty volumes or an empty database. The backup job may keep running.
#
#   kubectl create -f deploy/kubernetes-restore-backup.yaml
#   kubectl wait --for=condition=Complete job/shop-restore-backup --timeout=1h
#   kubectl logs job/shop-restore-backup
#   kubectl delete job shop-restore-backup
#
# The cluster then serves, and the backup job continues by itself.
# The wait does not end if the Job fails, so watch its log meanwhile. It refuses a cluster that has entities.
apiVersion: batch/v1
kind: Job
metadata:
  name: shop-restore-backup
spec:
  # An attempt fails until the pods have formed their cluster. No attempt repeats a restore that is complete.
  backoffLimit: 4
  template:
    metadata:
      labels:
        # Not `shop`, or the Services and the disruption budget would take this pod for a node.
        app: shop-restore-backup
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: restore
          image: funk
          args:
            - state
            - restore
            - /backups/shop.backup
            # This cluster replaces the lost one.
            - --take-over
            - --connect=shop-nodes:7401
            - --tls=/certificates
            - --client=backup
          resources:
            requests:
              cpu: 100m
              memory: 128Mi
            limits:
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: certificates
              mountPath: /certificates
              readOnly: true
            - name: backups
              mountPath: /backups
              readOnly: true
      volumes:
        - name: certificates
          secret:
            secretName: shop-operator
            defaultMode: 0440
        - name: backups
          persistentVolumeClaim:
            claimName: shop-backups
