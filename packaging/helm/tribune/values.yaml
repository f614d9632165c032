# docs/deploy/kubernetes.md shows how to install and operate the chart.

# For `condition: tribune.enabled` in a parent chart.
enabled: true
# Replaces the chart's name in labels and in the names of objects.
nameOverride: ""
# The start of every object's name. Defaults to RELEASE-tribune, or to RELEASE if that contains "tribune".
fullnameOverride: ""

datacenter: dc1
# Defaults to `datacenter`. Any other name makes this a secondary datacenter.
primaryDatacenter: ""
# Tribune's DNS domain.
domain: consul
# The cluster's own DNS domain.
clusterDomain: cluster.local

image:
  # In a published chart, this is the image of the same release. In a checkout, set it to an image that you have pushed.
  repository: tribune
  # Defaults to the chart version.
  tag: ""
  # sha256:…, which takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

server:
  enabled: true
  # 1, 3, 5 or 7. Each server needs its own node.
  replicas: 3
  storage: 10Gi
  # Defaults to the cluster's default class.
  storageClass: ""
  # Any agent configuration keys. They replace the chart's single values and add to its lists.
  config: {}
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  serviceAccount:
    annotations: {}
  # Overrides for the pod: labels, annotations, affinity, nodeSelector, tolerations, topologySpreadConstraints,
  # priorityClassName, securityContext, containerSecurityContext, env, volumes and volumeMounts.
  pod: {}

# Hostnames or addresses of the servers to use if `server.enabled` is false. Agents join all of them. Logins and the
# sync use port 8501 of the first one.
externalServers: []

tls:
  # A Secret with `ca.crt`, `tls.crt` and `tls.key`. By default, the servers generate a CA.
  existingSecret: ""

gossip:
  # A Secret with `key`. By default, the servers generate a key.
  existingSecret: ""

acl:
  enabled: true
  # A Secret with `token`, the initial management token, which is local in a secondary datacenter. By default, the
  # servers generate one.
  existingSecret: ""
  # The auth method that agents and the sync log in with. Only external servers can have another one.
  authMethod: kubernetes

ui:
  enabled: true

# The Service for the API and the web UI, which it serves over HTTPS only.
service:
  # ClusterIP, NodePort or LoadBalancer.
  type: ClusterIP
  annotations: {}

# Restricts connections to the servers.
networkPolicy:
  enabled: false
  # The peers that may use the API, DNS, xDS and Nacos. Defaults to all pods of the cluster.
  clients:
    - namespaceSelector: {}

dns:
  # A fixed address for the DNS Service.
  clusterIP: ""

xds:
  # Serves xDS on port 8504 of servers and agents.
  enabled: false

nacos:
  # Serves the Nacos protocols on ports 8848 and 9848 of the servers.
  enabled: false

# A client agent on every node. It uses host ports and a directory of the node, so the namespace must allow the
# `privileged` Pod Security level.
agents:
  enabled: false
  # Each agent keeps its registrations on its node, in NAMESPACE/NAME below this directory.
  hostPath: /var/lib/tribune-agents
  config: {}
  resources:
    requests: {cpu: 50m, memory: 64Mi}
  serviceAccount:
    annotations: {}
  # As `server.pod`.
  pod: {}

wan:
  enabled: false
  # The address or hostname at which other datacenters reach port 8302. Defaults to that of the load balancer.
  address: ""
  # In a secondary datacenter: a Secret with `invitation`, the output of `tribune invite -datacenter=NAME` in the
  # primary. The Secret can be deleted once the datacenters are federated.
  invitationSecret: ""
  # Instead of an invitation: the WAN addresses of other datacenters. Requires `tls.existingSecret`.
  join: []
  service:
    # LoadBalancer, or ClusterIP together with `address`.
    type: LoadBalancer
    annotations: {}

# The flags of `tribune-kubernetes sync`.
sync:
  enabled: false
  # Required. The name of this Kubernetes cluster in the registry.
  cluster: ""
  # Defaults to k8s-CLUSTER.
  node: ""
  # 1, or 2 for a standby.
  replicas: 1
  defaultSync: true
  allowNamespaces: ["*"]
  denyNamespaces: [kube-system, kube-public]
  # The namespaces whose Services may add instances to any service, with the annotation `service-name`.
  serviceNameNamespaces: []
  namespaceSuffix: true
  prefix: ""
  tag: k8s
  clusterIPServices: true
  loadBalancerEndpoints: false
  nodePortAddress: ExternalFirst
  # 0s disables the lease.
  lease: 1h
  # An existing namespace in which to create a Service for each service of the registry. Empty disables this direction.
  toNamespace: ""
  toFilter: ""
  # ClusterIP or ExternalName.
  toType: ClusterIP
  toGrace: 10m
  logLevel: info
  resources:
    requests: {cpu: 50m, memory: 128Mi}
  serviceAccount:
    annotations: {}
  # As `server.pod`.
  pod: {}
