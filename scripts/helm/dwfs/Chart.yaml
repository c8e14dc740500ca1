apiVersion: v2
name: dwfs
description: DataWarehouse FS servers and their CSI driver
type: application
version: 0.1.0
kubeVersion: ">=1.29.0-0"
