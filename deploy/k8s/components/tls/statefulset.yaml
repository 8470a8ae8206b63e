apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: cacheservice
spec:
  template:
    spec:
      containers:
        - name: cacheservice
          env:
            - name: CACHESERVICE_TLS_CA
              value: /tls/ca.crt
            - name: CACHESERVICE_TLS_CERT
              value: /tls/tls.crt
            - name: CACHESERVICE_TLS_KEY
              value: /tls/tls.key
            - name: CACHESERVICE_TLS_SERVER_NAME
              value: cacheservice
            - name: CACHESERVICE_ACCESS_FILE
              value: /access/access.toml
            # A separate port, because kubelet probes have no client certificate.
            - name: CACHESERVICE_HEALTH_LISTEN
              value: "[::]:7701"
          ports:
            - name: health
              containerPort: 7701
          startupProbe:
            grpc:
              port: 7701
          livenessProbe:
            grpc:
              port: 7701
          readinessProbe:
            grpc:
              port: 7701
          # No subPath: such mounts do not receive renewed certificates.
          volumeMounts:
            - name: tls
              mountPath: /tls
              readOnly: true
            - name: access
              mountPath: /access
              readOnly: true
      volumes:
        - name: access
          secret:
            secretName: cacheservice-access
            defaultMode: 0440
        - name: tls
          secret:
            secretName: cacheservice-nodes
            defaultMode: 0440
