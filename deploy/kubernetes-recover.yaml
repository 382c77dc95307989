# Recovers the StatefulSet of kubernetes-proxy.yaml after most of its volumes are lost. For kubernetes.yaml, replace `shop` by `funk`.
# Read docs/operating/store.md first, and name the volume with the newest log below. To compare volumes, run this pod on each with the
# arguments `inspect --data-dir=/data/node`.
#
#   kubectl scale statefulset shop --replicas=0
#   kubectl wait --for=delete pod --selector=app=shop --timeout=11m
#   kubectl apply -f deploy/kubernetes-recover.yaml
#   kubectl wait --for=jsonpath='{.status.phase}'=Succeeded pod/recover --timeout=10m
#
# Only if that has succeeded:
#
#   kubectl delete pod recover
#   kubectl delete pvc data-shop-1 data-shop-2                    # all but the recovered one
#   kubectl scale statefulset shop --replicas=3
#
# The recovered cluster is a new one, so its backup job needs the last command at the head of kubernetes-backup.yaml.
#
# The volume needs no room for a second copy of the entities. The old log is copied to /data/node.backup-STORE, and `kubectl logs recover`
# says whether the entities were copied too. For a complete copy in any case, mount another volume at /spare and add `--backup-dir=/spare`.
apiVersion: v1
kind: Pod
metadata:
  name: recover
spec:
  restartPolicy: Never
  securityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    fsGroup: 65532
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: recover
      image: funk
      args:
        - recover
        - --data-dir=/data/node
        - --force-new-cluster
        - --yes
      resources:
        requests:
          memory: 1Gi
        limits:
          memory: 2Gi
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: [ALL]
      volumeMounts:
        - name: data
          mountPath: /data
  volumes:
    - name: data
      persistentVolumeClaim:
        claimName: data-shop-0
