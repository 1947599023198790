image:
  # The name in the archive of `make image`. Push that to your registry, or import it on the nodes.
  repository: localhost/berth
  tag: ""  # default: the chart's appVersion
  digest: ""
  pullPolicy: IfNotPresent
  pullSecrets: []  # names

fullnameOverride: ""

masters:
  # 1, 3 or 5. To raise it later, see `joined`.
  replicas: 3
  # A Secret with ca.pem and ca-key.pem of `berth init`. All its files, such as metrics-tokens, are copied to
  # /run/berth/tls when a master's pod starts. The other pods use it in an init container, to sign their certificate.
  authoritySecret: berth-authority
  # Creates that Secret if it does not exist. It outlives the release.
  createAuthority: false
  # Where hosts and pods reach each master, for the cluster's whole life. An IP address becomes that of the master's
  # Service; a name must resolve to that Service. Default: addresses 11 to 15 of the Service range, which Kubernetes
  # gives away last. Set them if your tool uses `helm template`, which cannot ask for the range and assumes 10.96.0.0.
  addresses: []
  service:
    # LoadBalancer serves agents and people on machines that are no nodes of Kubernetes.
    type: ClusterIP
    annotations: {}
    loadBalancerSourceRanges: []
  # Masters that come later, as {number of the pod: an id that was never used}. Each waits for `berth masters add`.
  # From one master to three: {"2": 2, "3": 3}. If pod 2 has lost its volume: `berth masters remove 2`, upgrade with
  # {"2": 4}, and only then delete its claim and the pod, since an empty master must never have an old id.
  joined: {}
  # Allows fewer masters or other addresses, after `berth masters remove` or `berth restore`.
  allowChange: false
  policy: learned
  # More lines of scheduler.toml, such as: train_at = "02:30", or train_objective = "slowdown"
  config: ""
  # A Secret with the files that [object_store] and [backups] name in `config`. Only masters mount it, so its key
  # `credentials` is: credentials_file = "/etc/berth-store/credentials"
  storeSecret: ""
  # After all volumes were lost: the URL of the backup that masters with an empty volume restore. Unset it once they run.
  restoreFrom: ""
  storage:
    size: 30Gi  # uploads take up to 20 GiB
    className: ""
  # Each master has a node of its own. `preferred` lets them share one.
  spread: required
  resources:
    requests: {cpu: 500m, memory: 512Mi}

# Masters outside Kubernetes. If any is named, the chart runs none.
external:
  masters: []  # HOST:PORT
  # A Secret with a token under each pod's name, such as berth-bridge-0, berth-bridge-1 and berth-gateway-0:
  #   berth token create --role bridge --name berth-bridge-0 -o name
  tokenSecret: berth-tokens
  # Each pod keeps its certificate in a volume, since the token is soon spent.
  storage:
    size: 1Gi
    className: ""

bridge:
  enabled: true
  # One holds the lease, and the others stand by.
  replicas: 2
  schedulerNames: [berth]
  # New pods in namespaces with all of these labels, such as {berth/schedule: all}, get the first of those names and
  # tolerate berth/only. Needs the API MutatingAdmissionPolicy, which is on by default from Kubernetes 1.36.
  namespaceLabels: {}
  gpuResources: [nvidia.com/gpu]
  deviceClass: gpu.nvidia.com
  driver: gpu.nvidia.com
  leaseDuration: 15s
  # A gang is evicted if a bound pod has not started after this long. Default: 30m. 0s for no limit.
  startTimeout: ""
  # MIG instances and time-sliced replicas count against GPU limits. Default: true, unless the cluster began before 0.5.0.
  chargeGpuSlices: null
  # A PodGroup starts only once its minResources fit. The default is the same.
  reserveMinResources: null
  # Node labels that name topology domains, ahead of the built-in ones, such as [rack=example.org/rack].
  topologyLabels: []
  # Pod labels that name Berth's queue, such as [kai.scheduler/queue].
  queueLabels: []
  # Admits a Spark driver together with its executors. The bridge's account can then get any ConfigMap by name.
  readSparkConfig: true
  # Serves /metrics on the pods' port 9403, without authentication. They name no user, pod or node.
  metrics: false
  resources:
    requests: {cpu: 100m, memory: 128Mi}

# Agents as a DaemonSet, for nodes that run only pods. They are privileged, and take nothing from `pods`.
agent:
  enabled: false
  # Nodes with the label berth/agent=host are always left out.
  nodeSelector: {kubernetes.io/os: linux}
  tolerations: [{operator: Exists}]
  priorityClassName: ""
  podLabels: {}
  podAnnotations: {}
  env: []
  # The host's file system, as the GPU Operator's hostPaths.rootFS. The driver is looked for below it.
  hostRoot: /
  # More lines of agent.toml, with dotted keys, such as: telemetry.interval = "2s"
  config: ""
  # The content of the file metrics-tokens, which holds only hashes.
  metricsTokens: ""
  resources:
    requests: {cpu: 20m, memory: 64Mi}

# Gives each of those agents a certificate for its Node's name. With `external`, it needs a token of the role admin.
registrar:
  resources:
    requests: {cpu: 10m, memory: 32Mi}

gateway:
  enabled: true
  replicas: 2
  # The address that `berth services` shows. Default: that of the Service.
  url: ""
  # A Secret of the type kubernetes.io/tls; a renewal needs no restart. Default: self-signed, for the Service's name.
  tlsSecret: ""
  # Shows the metrics and targets of all users on the pods' port 9402, without a key.
  metrics: false
  service:
    type: ClusterIP
    annotations: {}
    loadBalancerSourceRanges: []
  resources:
    requests: {cpu: 100m, memory: 64Mi}

# The shared web UI trusts the user name that its proxy sends, so it listens on loopback and needs a sign-in proxy in its pod.
# Without one, each person runs `berth ui`. `ui` is an alias of `page`, and overrides it key by key.
page:
  enabled: false
  # The proxy's container. It listens on `proxyPort`, passes requests to 127.0.0.1:7680, and sends $BERTH_PROXY_SECRET.
  proxy: {}
  #  image: registry.example.org/oauth2-proxy:v7.15.0
  #  args: ["--http-address=:4180", "--upstream=http://127.0.0.1:7680/"]
  #  env: [{name: OAUTH2_PROXY_BASIC_AUTH_PASSWORD, value: $(BERTH_PROXY_SECRET)}]
  #  envFrom: [{secretRef: {name: sign-in}}]
  proxyPort: 4180
  # A Secret with that secret under the key `secret`. Default: a random one, which `helm template` draws anew each time.
  proxySecret: ""
  # The proxy must set this header, whatever a browser sends.
  userHeader: X-Forwarded-Preferred-Username
  # People without a role see what viewers do.
  guests: false
  ingress:
    host: ""  # default: no Ingress
    className: ""
    tlsSecret: ""
    annotations: {}
  resources:
    requests: {cpu: 50m, memory: 64Mi}

# For all pods but agents. The same key under `masters`, `bridge`, `registrar`, `gateway` or `page` replaces it there.
pods:
  # Root on a node with one of these pods can read the authority's key. Choose nodes that run no jobs.
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""
  podLabels: {}
  podAnnotations: {}
  env: []  # such as BERTH_LOG, or TZ for `train_at`
  volumes: []
  volumeMounts: []
  podSecurityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
