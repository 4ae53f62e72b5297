apiVersion: v2
name: raftreg
description: A replicated service registry and key-value store that speaks Consul's HTTP API
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.25.0-0"
