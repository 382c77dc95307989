# An hourly backup of the entities of kubernetes-proxy.yaml. See docs/operating/backups.md.
#
#   kubectl apply -f deploy/kubernetes-backup.yaml
#   kubectl create job --from=cronjob/shop-backup first-backup
#
# Each run replaces the file once the new one is complete. To keep older ones, and a copy outside the cluster, take snapshots of the
# volume. Alert when `kube_cronjob_status_last_successful_time` is old.
#
# After a total loss the runs fail, and leave the file as it is. kubernetes-restore-backup.yaml restores it.
#
# The runs also fail while the file may have changes that the cluster lacks, as after a recovery. Take a snapshot of the volume, and then
# replace the file once:
#
#   kubectl create job --from=cronjob/shop-backup replace-backup --dry-run=client -o json |
#     kubectl patch --local -f - -o json --type=json -p '[{"op": "add", "path": "/spec/template/spec/containers/0/args/-", "value": "--replace"}]' |
#     kubectl create -f -
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: shop-backups
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      # Room for two backups of a store at its --state-limit.
      storage: 8Gi
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: shop-backup
spec:
  schedule: "17 * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A run that hangs must not keep the next one from starting.
      activeDeadlineSeconds: 3300
      backoffLimit: 3
      template:
        metadata:
          labels:
            # Not `shop`, or the Services and the disruption budget would take this pod for a node.
            app: shop-backup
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
            - name: backup
              image: funk
              args:
                - state
                - backup
                - /backups/shop.backup
                # The name has the addresses of all nodes.
                - --connect=shop-nodes:7401
                - --tls=/certificates
                - --client=backup
              resources:
                requests:
                  cpu: 100m
                  memory: 64Mi
                limits:
                  memory: 256Mi
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: [ALL]
              volumeMounts:
                - name: backups
                  mountPath: /backups
                - name: certificates
                  mountPath: /certificates
                  readOnly: true
          volumes:
            - name: backups
              persistentVolumeClaim:
                claimName: shop-backups
            - name: certificates
              secret:
                secretName: shop-operator
                defaultMode: 0440
