apiVersion: v2
name: wheelsched
description: A durable job scheduler
type: application
version: 0.11.0
appVersion: 0.11.0
kubeVersion: ">=1.27.0-0"
