# Opens the empty store of kubernetes-proxy.yaml or kubernetes-deployment.yaml, at the first installation:
#
#   kubectl create -f deploy/kubernetes-init.yaml
#   kubectl wait --for=condition=Ready pod --selector=app=shop --timeout=10m
#
# It changes nothing in a cluster that already serves. After a total loss, use kubernetes-restore.yaml instead.
apiVersion: batch/v1
kind: Job
metadata:
  # Without a name, `kubectl apply` rejects this Job. So applying all your manifests again after a loss cannot open an empty store.
  generateName: shop-init-
spec:
  # An attempt fails until the pods have formed their cluster.
  backoffLimit: 6
  activeDeadlineSeconds: 900
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels:
        # Not `shop`, or the Services and the disruption budget would take this pod for a node.
        app: shop-init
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
        - name: init
          image: funk
          args:
            - state
            - init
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
            - name: certificates
              mountPath: /certificates
              readOnly: true
      volumes:
        - name: certificates
          secret:
            secretName: shop-operator
            defaultMode: 0440
