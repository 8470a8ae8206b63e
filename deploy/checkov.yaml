# Checkov policies that `make scan` skips, with the reasons.
framework: [kubernetes]
compact: true
quiet: true
skip-download: true  # of guidelines, from its vendor
skip-check:
  - CKV_K8S_11  # a CPU limit: throttling would show as latency and failed probes
  - CKV_K8S_15  # pull policy Always: tags are not reused, and a pod has to start while the registry is away
  - CKV_K8S_21  # a namespace: chosen by whoever installs
  - CKV_K8S_43  # the image's digest: the image is yours, and so is its digest
