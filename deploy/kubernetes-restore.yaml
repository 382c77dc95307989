# Restores the latest time of kubernetes-archive.yaml after a total loss. See docs/operating/archive.md.
#
# The pods of the shop must run, with empty volumes or an empty database. If Kubernetes is lost too, first install the shop and the archivers
# again, without kubernetes-init.yaml. The archivers and the backup job may keep running. Name your bucket below. Then:
#
#   kubectl create -f deploy/kubernetes-restore.yaml
#   kubectl wait --for=condition=Complete job/shop-restore --timeout=1h
#   kubectl logs job/shop-restore
#   kubectl delete job shop-restore
#
# The cluster then serves, and the archivers and the backup job continue by themselves. If the backup is newer than the end of the
# archive, its job keeps that file and fails: see kubernetes-backup.yaml.
#
# The wait does not end if the Job fails, so watch its log meanwhile. It refuses a cluster that has entities.
apiVersion: batch/v1
kind: Job
metadata:
  name: shop-restore
spec:
  # An attempt fails until the pods have formed their cluster. No attempt repeats a restore that is complete.
  backoffLimit: 4
  template:
    metadata:
      labels:
        # Not `shop`, or the Services and the disruption budget would take this pod for a node.
        app: shop-restore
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
            - --archive=s3://BUCKET/shop
            # This cluster replaces the lost one.
            - --take-over
            - --connect=shop-nodes:7401
            - --tls=/certificates
            - --client=archive
          envFrom:
            - secretRef:
                name: shop-bucket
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
            # Needs room for all entities, and for the changes since the base.
            - name: temporary
              mountPath: /tmp
      volumes:
        - name: certificates
          secret:
            secretName: shop-archiver
            defaultMode: 0440
        - name: temporary
          emptyDir: {}
