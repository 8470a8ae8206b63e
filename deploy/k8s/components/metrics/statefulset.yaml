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
            - name: CACHESERVICE_HTTP_LISTEN
              value: "[::]:7710"
          ports:
            - name: http
              containerPort: 7710
