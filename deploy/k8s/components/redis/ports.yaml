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
            - name: CACHESERVICE_REDIS_LISTEN
              value: "[::]:6379"
            # Repeated, because these variables come first, and $(NAME) expands only those that are defined earlier.
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            # The Service, for clients of Redis Cluster and Sentinel. Change it if you rename that.
            # With TLS, add this host to the dnsNames of the nodes' certificate.
            - name: CACHESERVICE_REDIS_ADVERTISE
              value: cacheservice.$(POD_NAMESPACE).svc:6379
            # Keys use all nodes. If the cluster only replaces a Redis, begin with colocated instead.
            - name: CACHESERVICE_REDIS_PLACEMENT
              value: spread
            - name: CACHESERVICE_CONFIG
              value: /redis/settings.toml
          ports:
            - name: redis
              containerPort: 6379
          volumeMounts:
            - name: redis
              mountPath: /redis
              readOnly: true
      volumes:
        - name: redis
          configMap:
            name: cacheservice-redis
---
apiVersion: v1
kind: Service
metadata:
  name: cacheservice
spec:
  ports:
    - name: redis
      port: 6379
      targetPort: redis
