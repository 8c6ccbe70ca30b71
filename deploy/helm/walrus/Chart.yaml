apiVersion: v2
name: walrus
description: A Kafka-compatible distributed log
type: application
version: 0.7.0
appVersion: 0.7.0
# StatefulSets number their pods from 1 since this version.
kubeVersion: ">=1.31.0-0"
