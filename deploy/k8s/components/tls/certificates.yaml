# A private CA for this installation. The access file assigns rights to the certificates that it signs.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: cacheservice-selfsigned
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: cacheservice-ca
spec:
  isCA: true
  commonName: cacheservice-ca
  secretName: cacheservice-ca
  duration: 87600h
  privateKey:
    algorithm: ECDSA
    rotationPolicy: Never
  issuerRef:
    name: cacheservice-selfsigned
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: cacheservice-ca
spec:
  ca:
    secretName: cacheservice-ca
---
# One certificate for all nodes. They connect to each other by pod address, and verify its DNS name instead.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: cacheservice-nodes
spec:
  secretName: cacheservice-nodes
  dnsNames:
    - cacheservice
  usages:
    - server auth
    - client auth
  privateKey:
    algorithm: ECDSA
    rotationPolicy: Always
  issuerRef:
    name: cacheservice-ca
---
# A client certificate for your services. Create one per service to give them different rights.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: cacheservice-client
spec:
  secretName: cacheservice-client
  commonName: cacheservice-client
  usages:
    - client auth
  privateKey:
    algorithm: ECDSA
    rotationPolicy: Always
  issuerRef:
    name: cacheservice-ca
