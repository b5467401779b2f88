# Three nodes with TLS and auth. First build an image (cluster/deploy/docker/Dockerfile), and make the certificates. Set
# `ns` to the namespace of your kubectl context:
#
#   ns=default
#   kv cert ca --dir certs
#   kv cert client root --dir certs
#   for n in 0 1 2; do
#     kv cert node kvstore-$n --dir certs --host localhost --host 127.0.0.1 \
#       $(for s in kvstore kvstore-all kvstore-$n.kvstore-peers; do
#           echo --host $s --host $s.$ns --host $s.$ns.svc --host $s.$ns.svc.cluster.local; done)
#   done
#   kubectl create secret generic kvstore-tls --from-file=certs/ca.pem \
#     $(for n in 0 1 2; do echo --from-file=certs/node-kvstore-$n.pem --from-file=certs/node-kvstore-$n-key.pem; done)
#   kubectl apply -f cluster/deploy/kubernetes/statefulset.yml
#
# Once all pods are ready, make each later pod with an empty volume join this cluster. Otherwise, if the first three lost
# their volumes, they would found a second, empty one.
#
#   kubectl set env statefulset/kvstore KV_JOIN=https://kvstore:8480
#
# A change of the template, such as a new image or variable, restarts no pod. After each one, run:
#
#   sh cluster/deploy/kubernetes/restart.sh
#
# Anonymous clients are refused. Log in as root with its certificate, and create a user for each application
# (docs/operations/auth.md):
#
#   kubectl port-forward service/kvstore 8480 &
#   export KV_ENDPOINTS=https://localhost:8480 KV_CACERT=certs/ca.pem KV_CERT=certs/client-root.pem KV_KEY=certs/client-root-key.pem
#   kv status
#
# IF YOUR PODS ALREADY RUN WITHOUT AUTH, this file locks every application out. Before you apply it, create their users, give
# them their credentials, and run:
#
#   kv auth enable
#
# Clients connect to the Service kvstore, which has the ready nodes. For requests at level one, use kvstore-all: it has every
# running node, and at that level even the last one serves.
#
# The certificates last a year. Make new ones with --force, and update the Secret; the nodes reload it. No backups are
# scheduled (docs/operations/backups.md). Each pod needs a machine of its own; to try it on fewer, remove `affinity`.
#
# To encrypt what is on the disk, `kv keyring add keys`, `kubectl create secret generic kvstore-keys --from-file=keys`, mount
# that Secret as the other one, with defaultMode 0440, at /keys, and set KV_ENCRYPTION_KEY_FILE to /keys/keys.
#
# To grow or shrink the cluster, replace a lost volume, or restore a backup, see docs/operations/kubernetes.md. Before an
# image of another release, see docs/operations/upgrades.md.
apiVersion: v1
kind: Service
metadata:
  name: kvstore-peers
  labels: {app: kvstore}
spec:
  # Names of the pods, also of those that are not ready: they elect a leader before they are.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: kvstore}
  ports:
    - {name: peer, port: 8481, targetPort: peer}
    - {name: http, port: 8480, targetPort: http}
---
apiVersion: v1
kind: Service
metadata:
  name: kvstore
  labels: {app: kvstore}
spec:
  selector: {app: kvstore}
  ports:
    - {name: http, port: 8480, targetPort: http}
---
apiVersion: v1
kind: Service
metadata:
  name: kvstore-all
  labels: {app: kvstore}
spec:
  # A node without a leader is not ready, and takes writes at level one.
  publishNotReadyAddresses: true
  selector: {app: kvstore}
  ports:
    - {name: http, port: 8480, targetPort: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvstore
spec:
  maxUnavailable: 1
  # Otherwise, with two pods not ready, neither could be evicted to get a corrected template.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app: kvstore}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvstore
  labels: {app: kvstore}
spec:
  serviceName: kvstore-peers
  # The number of members. Change it only in this file: the next `kubectl apply` would undo a `kubectl scale`.
  replicas: 3
  # All at once: the first election of a new cluster needs every founder.
  podManagementPolicy: Parallel
  # A rolling update ignores the disruption budget, and would stop kvstore-2 while kvstore-0 is down. The null removes the
  # default from an existing StatefulSet.
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  selector:
    matchLabels: {app: kvstore}
  template:
    metadata:
      labels: {app: kvstore}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/scheme: https
        prometheus.io/port: "8480"
    spec:
      # A leader hands over when it is stopped, and what was taken in is answered.
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Otherwise each start would change the owner and the mode of every data file.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: kvstore}
      containers:
        - name: kvstore
          image: kvstore:latest
          # One that was loaded onto the machines is good; "latest" alone would be pulled at each start.
          imagePullPolicy: IfNotPresent
          # The image's own command. It is named so that `kubectl apply` puts it back after a restore.
          command: [kv, serve]
          env:
            - name: KV_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            # Every interface, because port-forward connects to the loopback address. With IPv6, write "[::]:8480".
            - {name: KV_LISTEN, value: "0.0.0.0:8480"}
            - {name: KV_LISTEN_PEER, value: "0.0.0.0:8481"}
            - {name: KV_ADVERTISE_PEER, value: "$(KV_NAME).kvstore-peers:8481"}
            - name: KV_PEERS
              value: kvstore-0=kvstore-0.kvstore-peers:8481,kvstore-1=kvstore-1.kvstore-peers:8481,kvstore-2=kvstore-2.kvstore-peers:8481
            - {name: KV_DATA_DIR, value: /data/kv}
            - {name: KV_TLS_CERT, value: "/tls/node-$(KV_NAME).pem"}
            - {name: KV_TLS_KEY, value: "/tls/node-$(KV_NAME)-key.pem"}
            - {name: KV_TLS_CA, value: /tls/ca.pem}
            - {name: KV_AUTH_REQUIRED, value: "true"}
            - {name: KV_LOG_FORMAT, value: json}
          ports:
            - {name: http, containerPort: 8480}
            - {name: peer, containerPort: 8481}
          startupProbe:
            httpGet: {path: /livez, port: http, scheme: HTTPS}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /livez, port: http, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            requests: {cpu: 500m, memory: 512Mi}
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tls
          secret: {secretName: kvstore-tls, defaultMode: 0440}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
