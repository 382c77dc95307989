# Archives every change of kubernetes-proxy.yaml, whose proxies need --feed for it. See docs/operating/archive.md. Name your bucket
# below, and write AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION to bucket.env. Then:
#
#   funk ca issue certs archive --operator
#   kubectl create secret generic shop-archiver --from-file=certs/ca.pem --from-file=certs/archive.pem --from-file=certs/archive.key
#   kubectl create secret generic shop-bucket --from-env-file=bucket.env
#   kubectl apply -f deploy/kubernetes-archive.yaml
#
# The nodes report the condition `feed-lag` if an archiver has run, and none keeps up. While the cluster runs, these pods can also take
# it back to an earlier time:
#
#   kubectl exec deploy/shop-archive -- funk state restore --archive s3://BUCKET/shop --at '10 minutes ago' --dry-run \
#     --connect shop-nodes:7401 --tls /certificates --client archive
#
# The archive belongs to one cluster, and the archivers of any other exit. So give a copy its own URL.
#
# After a total loss, leave the archivers running, and use kubernetes-restore.yaml. kubernetes-drill.yaml rehearses that.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-archive
spec:
  # One writes, and the other stands by.
  replicas: 2
  selector:
    matchLabels:
      app: shop-archive
  template:
    metadata:
      labels:
        # Not `shop`, or the Services and the disruption budget would take these pods for nodes.
        app: shop-archive
    spec:
      automountServiceAccountToken: false
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app: shop-archive
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: archiver
          image: funk
          args:
            - state
            - archive
            - s3://BUCKET/shop
            # The name has the addresses of all nodes.
            - --connect=shop-nodes:7401
            - --keep=30d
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
              # With room for a restore.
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
            # Only a restore writes here.
            - name: temporary
              mountPath: /tmp
      volumes:
        - name: certificates
          secret:
            secretName: shop-archiver
            defaultMode: 0440
        - name: temporary
          emptyDir: {}
