# Required: the image built from cluster-configs/docker/Dockerfile, such as registry.example/quorate:0.6.0.
image: ""
imagePullSecrets: []
# true keeps the cluster at its feature level after a change of `image`, so that you can go back, until
# `quorate cluster finish-upgrade`. It can stay set. Clearing it finishes an upgrade that is held.
holdUpgrade: false

# Number of brokers. Before lowering it, drain and remove the nodes of the last pods, or the upgrade fails.
replicas: 3
# true lowers `replicas` without that check, which can stop partitions. Clear it afterwards.
skipScaleDownCheck: false
# The first 1, 3 or 5 pods found the cluster; later ones join it. A cluster of 1 cannot grow. Never change this after installing.
founders: 3

# Name of a Secret whose entry admin.key is the administrator's key. Empty: the chart generates the Secret RELEASE-admin.
secret: ""
# true lets the cluster be open, so that everybody who reaches it has full access. An open release needs it to upgrade.
insecure: false
# Name of a Secret whose entry master.key encrypts the brokers' volumes: see docs/operating/encryption.md. Empty: no encryption.
encryptionSecret: ""
# Settings of `quorate server template`, such as { cluster.heal_after_ms: 30min }.
settings: {}
# Text of a file for `quorate apply`, given with --set-file declared=resources.toml.
# It is not applied while `backup.restoreFrom` or `mirror.from` is set.
declared: ""

# Memory of a broker. Half of it becomes limits.memory_bytes; replicas and the page cache use the rest.
memoryMiB: 2048
cpu: "1"
storage: { size: 20Gi, className: "" }
# Longest that a terminating pod waits until the cluster can spare it, and its turn has come. Then it stops regardless.
stopWaitMinutes: 10
# false lets brokers share a machine, whose failure may then cost a majority.
oneBrokerPerMachine: true
nodeSelector: {}
tolerations: []
clusterDomain: cluster.local

# Sets each broker's node.zone from a label of its Kubernetes node. A broker without that label doesn't start.
zone:
  # node: asks the Kubernetes API, and needs `serviceAccount`. pod: reads the pod's copy of the label, from Kubernetes 1.35 on. Empty: no zones.
  from: ""
  # Pods are spread by this label too.
  label: topology.kubernetes.io/zone
  # With `from: node`, creates and binds a ClusterRole that may get nodes. false: the account has that permission already.
  createRole: true

# The account of brokers, backups, restores and the mirror. Without `create` or `name`: the namespace's default account.
serviceAccount:
  create: false
  # Name of an existing account or, with `create`, of the new one, which otherwise has the release's name.
  name: ""
  # Annotations of the created account, such as eks.amazonaws.com/role-arn.
  annotations: {}
  # Labels of the pods that use the account, such as azure.workload.identity/use: "true".
  podLabels: {}

blobs:
  # Where payloads above 16 MiB go, such as s3://blobs/eu; empty: they are refused.
  store: ""
  # Name of a Secret with AWS_…, GOOGLE_… or AZURE_… variables.
  secret: ""
  # Instead of `store`: name of a ReadWriteMany PersistentVolumeClaim that all brokers mount.
  claim: ""

# Tiered storage: see docs/operating/tiered-storage.md. Its other settings, such as tier.cache_bytes, go into `settings`.
tier:
  # Where older messages go, such as s3://history/eu, gs://… or az://…; empty: they stay on the brokers' volumes.
  store: ""
  # Name of a Secret with AWS_…, GOOGLE_… or AZURE_… variables. They apply to blobs too, and override those of `blobs.secret`.
  secret: ""
  # Instead of `store`: name of a ReadWriteMany PersistentVolumeClaim that all brokers mount.
  claim: ""
  # Name of a Secret whose entry master.key encrypts the tier. Required if the volumes are encrypted.
  encryptionSecret: ""

# A Service per broker, for Kafka clients outside Kubernetes: see docs/operating/kafka.md. Clients inside need none.
kafka:
  # Where those clients reach pod number {n}, such as kafka-{n}.example.com:9092. Empty: no such Services.
  address: ""
  # LoadBalancer, NodePort or ClusterIP. The Service, and a node port, have the port of `address`.
  serviceType: LoadBalancer
  # Annotations of each Service, in which {n} is replaced too.
  annotations: {}

# Stateless front end for HTTP, gRPC and Pub/Sub clients, scaled by CPU load.
gateway:
  enabled: false
  # Name of a Secret with the gateway's tls.crt and tls.key. Empty: the chart generates the Secret RELEASE-gateway.
  tlsSecret: ""
  minReplicas: 2
  maxReplicas: 10
  cpu: 500m
  memory: 512Mi

# ServiceMonitor and alerts for the Prometheus Operator, and a dashboard for Grafana's sidecar. `labels` are those that Prometheus selects.
monitoring: { enabled: false, labels: {} }

backup:
  # Where backups go, such as s3://backups/eu; empty: none.
  location: ""
  # Name of a Secret with AWS_…, GOOGLE_… or AZURE_… variables.
  secret: ""
  # Name of a Secret whose entry master.key encrypts the backup, also for `restoreFrom`. Empty: no encryption.
  encryptionSecret: ""
  # true writes unencrypted backups although the volumes are encrypted.
  acceptExposure: false
  # Name of an existing account for backups and restores, instead of `serviceAccount`.
  serviceAccountName: ""
  schedule: "0 * * * *"
  # How far back restores stay possible.
  keep: 30d
  # Age from which the last complete backup raises an alert, in m, h or d. Choose more than one period of `schedule`.
  alertAfter: 25h
  memory: 1Gi
  # Restores from this location in a Job, with further options of `quorate restore`: see docs/operating/backup.md.
  restoreFrom: ""
  restoreOptions: ""
  # true leaves the Job out for now, so that the brokers of a new release can start first.
  restoreLater: false

# Copies the topics of another cluster into this one: see docs/operating/mirrors.md.
mirror:
  # Addresses of the source, such as "eu-1:50051,eu-2:50051". Empty: no mirror. Clearing it promotes nothing.
  from: ""
  # For a secured source: name of a Secret with its ca.pem, and one of its API keys as mirror.key.
  secret: ""
  # Name in the source's certificates, if it isn't the host that is connected to: nodes.quorate.internal.
  serverName: ""
  # Topics, or prefixes such as "orders*". Empty: all.
  topics: []
  syncEvery: 10s
  # true drops the copy of a partition and continues, if the source's retention has overtaken the mirror.
  acceptGap: false
  # true copies from a secured source although this release is open.
  acceptExposure: false
  # true applies `declared` beside the mirror. The file must then name no mirrored topic.
  applyDeclared: false
  cpu: 250m
  memory: 1Gi
