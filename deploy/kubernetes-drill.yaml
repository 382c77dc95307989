# Rehearses kubernetes-restore.yaml while production runs: restores its archive into a copy, in the namespace `drill`.
# The copy has its own CA, so it cannot reach production's nodes. It only reads the bucket. Name that bucket below. Then:
#
#   kubectl create namespace drill
#   funk ca init drill
#   funk ca issue drill nodes --any-node
#   funk ca issue drill archive --operator
#   kubectl -n drill create secret generic shop-certificates --from-file=drill/ca.pem --from-file=drill/nodes.pem --from-file=drill/nodes.key
#   kubectl -n drill create secret generic shop-archiver --from-file=drill/ca.pem --from-file=drill/archive.pem --from-file=drill/archive.key
#   kubectl -n drill create secret generic shop-bucket --from-env-file=bucket.env
#   kubectl -n drill create configmap shop-routes --from-file=funk.routes
#   kubectl -n drill apply -f deploy/kubernetes-proxy.yaml
#   kubectl -n drill create -f deploy/kubernetes-drill.yaml
#   kubectl -n drill wait --for=condition=Complete job/shop-drill --timeout=1h
#   kubectl -n drill logs job/shop-drill
#
# The copy is suspended: it serves reads at http://shop.drill, accepts no change, and runs no timer, message or job. When you are done:
#
#   kubectl delete namespace drill
apiVersion: batch/v1
kind: Job
metadata:
  name: shop-drill
  namespace: drill
spec:
  # An attempt fails until the pods have formed their cluster. No attempt repeats a restore that is complete.
  backoffLimit: 4
  template:
    metadata:
      labels:
        # Not `shop`, or the Services and the disruption budget would take this pod for a node.
        app: shop-drill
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
