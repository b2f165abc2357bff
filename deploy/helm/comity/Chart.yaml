apiVersion: v2
name: comity
description: A Comity node, which stores an organization's records and votes on its pipeline steps.
type: application
version: 0.9.0
kubeVersion: ">=1.32.0-0"
