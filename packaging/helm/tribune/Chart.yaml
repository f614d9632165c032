apiVersion: v2
name: tribune
description: A Consul-compatible service registry, with two-way service sync and login with service accounts
type: application
version: 0.2.0
appVersion: 0.2.0
# The `sleep` action of `preStop` is enabled by default since 1.30.
kubeVersion: ">=1.30.0-0"
keywords: [service-discovery, consul, dns]
