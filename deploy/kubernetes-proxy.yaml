# Three copies of your HTTP program, each behind `funk proxy`, as a StatefulSet on Kubernetes 1.30 or later. Build the image of funk as
# the head of kubernetes.yaml describes. Name it and your program's image below. Then:
#
#   funk ca init certs
#   funk ca issue certs nodes --any-node
#   funk ca issue certs backup --operator
#   kubectl create secret generic shop-certificates --from-file=certs/ca.pem --from-file=certs/nodes.pem --from-file=certs/nodes.key
#   kubectl create secret generic shop-operator --from-file=certs/ca.pem --from-file=certs/backup.pem --from-file=certs/backup.key
#   funk routes --output funk.routes -- YOUR PROGRAM
#   kubectl create configmap shop-routes --from-file=funk.routes
#   kubectl apply -f deploy/kubernetes-proxy.yaml
#
# Pods with empty volumes cannot tell a first installation from a total loss. They serve nothing until you have run one of these files:
#
# - kubernetes-init.yaml, at the first installation;
# - kubernetes-restore.yaml or kubernetes-restore-backup.yaml, after a total loss.
#
# Keep certs/ca.key out of the cluster. Clients use http://shop.
# `kubectl port-forward shop-0 9090` shows the cluster at http://localhost:9090/console.
apiVersion: v1
kind: Service
metadata:
  name: shop
  labels:
    app: shop
spec:
  selector:
    app: shop
  ports:
    - name: http
      port: 80
      targetPort: 8080
---
apiVersion: v1
kind: Service
metadata:
  name: shop-nodes
  labels:
    app: shop
spec:
  clusterIP: None
  # Nodes must find each other before they serve.
  publishNotReadyAddresses: true
  selector:
    app: shop
  ports:
    - name: cluster
      port: 7401
      protocol: UDP
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shop
spec:
  # Draining a machine waits until the previously evicted pod is back.
  maxUnavailable: 1
  selector:
    matchLabels:
      app: shop
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: shop
  labels:
    app: shop
spec:
  serviceName: shop-nodes
  replicas: 3
  # All at once: the first node serves only when most of the others are there. An update replaces one pod after the other, but does
  # not wait for a pod with a lower number that is down: see --shutdown-timeout.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: shop
  template:
    metadata:
      labels:
        app: shop
    spec:
      # More than the pause before SIGTERM and --shutdown-timeout together, or a node could be killed while the quorum needs it.
      terminationGracePeriodSeconds: 620
      securityContext:
        # One user for both containers, because only its owner can read the file of --state-url-file.
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        # Lets the proxy write to the volume, and read the keys.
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
              app: shop
        # So are the nodes of one zone.
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app: shop
      containers:
        # Not a native sidecar, which would get SIGTERM only after the program has exited.
        - name: proxy
          image: funk
          args:
            - proxy
            - --name=$(POD_NAME)
            - --listen=0.0.0.0:7401
            - --join=shop-nodes:7401
            # This many pods with empty volumes form a new cluster if they reach no other pod. Keep it equal to `replicas`.
            - --bootstrap-expect=3
            # A new cluster serves nothing before `funk state init` or a restore. This has no effect on a cluster that has served.
            - --await-restore
            - --tag=zone=$(ZONE)
            - --data-dir=/data/node
            # For --state=log, in MiB. Raise it together with the volume below.
            - --state-limit=3072
            # For kubernetes-archive.yaml, uncomment this. With --state=log, also add 2Gi to the volume.
            # - --feed=1024
            - --tls=/certificates
            # A node that leaves hands over its shards at once, but keeps voting while the quorum needs it, for up to three quarters of
            # this time. That covers the five minutes after which the cluster removes a dead voter. Normally it exits within seconds.
            - --shutdown-timeout=600
            # Longer than it takes to replace one pod, or shards are rebalanced in the middle of an update.
            - --rollout-timeout=180
            - --node-http=0.0.0.0:9090
            - --http=0.0.0.0:8080
            # Let the program listen on loopback only, so that no client can bypass the proxy.
            - --upstream=http://127.0.0.1:3000
            # For a program without an SDK, write this file yourself, with a line such as `/ key=path:1`.
            - --routes-file=/routes/funk.routes
            - --state=log
            # Through this file the program calls and queries from routes without a key.
            - --state-url-file=/run/funk/state-url
            # Add the hooks that your program has: see docs/building/proxy.md and docs/building/rollouts.md.
            # - --acquire=/funk/acquire
            # - --release=/funk/release
            # - --prepare=/funk/prepare
            # - --export=/funk/export
            # - --import=/funk/import
            # Longer than the program needs to warm up.
            - --prepare-timeout=10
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
              containerPort: 8080
            - name: probes
              containerPort: 9090
          # An update goes on to the next pod when this succeeds: not before the program is healthy, all shards have settled and a
          # voter can fail. It never gives up, since killing a node that waits for the others helps nobody.
          startupProbe:
            httpGet:
              path: /settledz
              port: probes
            periodSeconds: 1
            failureThreshold: 1000000
          # Fails while the program is down, too.
          readinessProbe:
            httpGet:
              path: /readyz
              port: probes
            periodSeconds: 1
            failureThreshold: 2
          livenessProbe:
            httpGet:
              path: /livez
              port: probes
            # A node that hangs does not get the pod's long grace period.
            terminationGracePeriodSeconds: 30
          lifecycle:
            # Load balancers learn that the pod is going a moment after it is told to stop.
            preStop:
              sleep:
                seconds: 2
          resources:
            # No limit for the processor: a node that is throttled loses its leases.
            requests:
              cpu: 250m
              # For --state=log, whatever its size. Without that store, 256Mi is enough.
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
            - name: routes
              mountPath: /routes
              readOnly: true
            - name: state-url
              mountPath: /run/funk
        - name: program
          # It must exit on SIGTERM, or every pod takes the whole grace period to stop. As process 1 it needs a handler for that.
          image: shop
          env:
            - name: PORT
              value: "3000"
            - name: FUNK_STATE_URL_FILE
              value: /run/funk/state-url
          volumeMounts:
            # The folder and not the file, because each start of the proxy replaces the file.
            - name: state-url
              mountPath: /run/funk
              readOnly: true
          lifecycle:
            # The program keeps running until its shards have moved: the proxy's pause, --prepare-timeout, 5 s for the last requests,
            # and time for --export and --release.
            preStop:
              sleep:
                seconds: 25
      volumes:
        - name: routes
          configMap:
            name: shop-routes
        - name: state-url
          emptyDir:
            medium: Memory
        - name: certificates
          secret:
            secretName: shop-certificates
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            # Twice the store's size (--state-limit), plus 2 GiB.
            storage: 8Gi
