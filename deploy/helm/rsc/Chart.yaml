apiVersion: v2
name: rsc
description: Redis Stream Coordinator, with TLS and authentication, for an existing Redis
type: application
version: 0.12.0
appVersion: 0.12.0
# The first version that enables the sleep action of preStop hooks.
kubeVersion: ">=1.30.0-0"
