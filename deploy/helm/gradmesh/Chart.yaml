apiVersion: v2
name: gradmesh
description: An elastic mesh of gradmesh nodes that trains neural networks with no driver
type: application
version: 0.10.0
appVersion: 0.10.0
kubeVersion: ">=1.27.0-0"
