# Three nodes on Kubernetes 1.30 or later. First put the image into your registry and name it below, and create the certificates:
#
#   docker build -f deploy/Dockerfile -t REGISTRY/funk . && docker push REGISTRY/funk
#   funk ca init certs
#   funk ca issue certs nodes --any-node
#   kubectl create secret generic funk-certificates --from-file=certs/ca.pem --from-file=certs/nodes.pem --from-file=certs/nodes.key
#
# The pods form a new cluster only if they start while the ConfigMap `funk-bootstrap` exists. So pods that have lost their volumes serve
# nothing. For the first installation, this command creates the ConfigMap, and deletes it when it ends:
#
#   (trap 'kubectl delete configmap funk-bootstrap' EXIT
#    kubectl create configmap funk-bootstrap --from-literal=FUNK_BOOTSTRAP_EXPECT=3 &&
#    kubectl apply -f deploy/kubernetes.yaml &&
#    kubectl rollout status statefulset/funk)
#
# Updates need only `kubectl apply`. For a program with entities, see "After a total loss" in docs/operating/production.md.
#
# Keep certs/ca.key out of the cluster. All pods share one certificate, so to add a node, only raise `replicas`.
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
  # All at once: the first node serves only when most of the others are there. An update replaces one pod after the other, but does
  # not wait for a pod with a lower number that is down: see --shutdown-timeout.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: funk
  template:
    metadata:
      labels:
        app: funk
    spec:
      # More than the pause before SIGTERM and --shutdown-timeout together, or a node could be killed while the quorum needs it.
      terminationGracePeriodSeconds: 620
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
        # So are the nodes of one zone.
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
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
            - --tag=zone=$(ZONE)
            - --data-dir=/data/node
            # Renewed certificates are reloaded without a restart.
            - --tls=/certificates
            - --http=0.0.0.0:9090
            # A node that leaves hands over its shards at once, but keeps voting while the quorum needs it, for up to three quarters of
            # this time. That covers the five minutes after which the cluster removes a dead voter. Normally it exits within seconds.
            - --shutdown-timeout=600
            # Longer than it takes to replace one pod, or shards are rebalanced in the middle of an update.
            - --rollout-timeout=180
          envFrom:
            # Exists only during the first installation.
            - configMapRef:
                name: funk-bootstrap
                optional: true
          env:
            # Spreads the voters. Empty unless Kubernetes copies this label from the machine to the pod: see docs/operating/production.md.
            - name: ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # Changes with every update, so shards move to pods that have been replaced already.
            - name: FUNK_APP_VERSION
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['controller-revision-hash']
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
            # A node that hangs does not get the pod's long grace period.
            terminationGracePeriodSeconds: 30
          lifecycle:
            preStop:
              # Load balancers learn that the pod is going a moment after it is told to stop. Only services with clients of their own need this.
              sleep:
                seconds: 2
          resources:
            # No limit for the processor: a node that is throttled loses its leases.
            requests:
              cpu: 250m
              # For a node with entities, whatever their size. Without them, 256Mi is enough.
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
            # Twice the store's size, plus 2 GiB. So give a program with entities a `log_limit` of 3 GiB, or raise both.
            storage: 8Gi
