# Three nodes on Kubernetes 1.30 or later. First put the image into your registry and name it below, and create the certificates:
#
#   docker build -f deploy/Dockerfile -t REGISTRY/funk . && docker push REGISTRY/funk
#   funk ca init certs
#   for n in funk-0 funk-1 funk-2; do funk ca issue certs $n; done
#   kubectl create secret generic funk-certificates --from-file=certs/ca.pem \
#     $(for n in funk-0 funk-1 funk-2; do echo --from-file=certs/$n.pem --from-file=certs/$n.key; done)
#   kubectl apply -f deploy/kubernetes.yaml
#
# Keep certs/ca.key out of the cluster. To add a node, issue its certificate, replace the Secret, and raise `replicas`.
# `kubectl port-forward funk-0 9090` shows a node's status at http://localhost:9090/status.
apiVersion: v1
kind: Service
metadata:
  name: funk
  labels:
    app: funk
spec:
  clusterIP: None
  # Nodes must find each other before they serve.
  publishNotReadyAddresses: true
  selector:
    app: funk
  ports:
    - name: cluster
      port: 7401
      protocol: UDP
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: funk
spec:
  # Draining a machine waits until the previously evicted node is back.
  maxUnavailable: 1
  selector:
    matchLabels:
      app: funk
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: funk
  labels:
    app: funk
spec:
  serviceName: funk
  replicas: 3
  # All at once: the first node serves only when most of the others are there. Updates still go one node after the other.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: funk
  template:
    metadata:
      labels:
        app: funk
    spec:
      # More than the pause below and --shutdown-timeout together, or the node would be killed before its shards have moved.
      terminationGracePeriodSeconds: 40
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        # Lets this user write to the volume, and read the keys.
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        # Two nodes on one machine are lost together.
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app: funk
      containers:
        - name: node
          image: funk
          args:
            - node
            - --name=$(POD_NAME)
            - --listen=0.0.0.0:7401
            # The Service above: all nodes, wherever they are now.
            - --join=funk:7401
            # The number that forms the cluster. It stays, however many nodes there are later.
            - --bootstrap-expect=3
            - --data-dir=/data/node
            # Renewed certificates are reloaded without a restart.
            - --tls=/certificates
            - --http=0.0.0.0:9090
            - --shutdown-timeout=20
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # Where SIGUSR1 makes it save everything: see `funk recover --help`.
            - name: TMPDIR
              value: /data
          ports:
            - name: cluster
              containerPort: 7401
              protocol: UDP
            - name: http
              containerPort: 9090
          # An update goes on to the next node when this one has started: not before all shards have settled and a voter
          # can fail. It never gives up, since killing a node that waits for the others helps nobody.
          startupProbe:
            httpGet:
              path: /settledz
              port: http
            periodSeconds: 1
            failureThreshold: 1000000
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 1
            failureThreshold: 2
          livenessProbe:
            httpGet:
              path: /livez
              port: http
          lifecycle:
            preStop:
              # Load balancers learn that the pod is going a moment after it is told to stop. Only services with clients of their own need this.
              sleep:
                seconds: 2
          resources:
            # No limit for the processor: a node that is throttled loses its leases.
            requests:
              cpu: 250m
              memory: 256Mi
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
            - name: certificates
              mountPath: /certificates
              readOnly: true
      volumes:
        - name: certificates
          secret:
            secretName: funk-certificates
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 8Gi
