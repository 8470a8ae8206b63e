apiVersion: v2
name: cacheservice
description: A self-hosted gRPC cache cluster
type: application
version: 0.3.0
# The version of the image, unless image.tag names another one.
appVersion: "0.3.0"
kubeVersion: ">=1.30.0-0"
