apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: cacheservice
spec:
  serviceName: cacheservice-headless
  # Without `replicas`, so that applying this again does not reset the number
  # of pods. At first there is one: kubectl scale statefulset/cacheservice
  # --replicas 3
  # No node waits for a lower ordinal to be ready; updates still go one by one.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  # A new pod that crashes at once stops the update.
  minReadySeconds: 10
  selector:
    matchLabels:
      app.kubernetes.io/name: cacheservice
      app.kubernetes.io/instance: cacheservice
  template:
    metadata:
      labels:
        app.kubernetes.io/name: cacheservice
        app.kubernetes.io/instance: cacheservice
      annotations:
        headless-service: cacheservice-headless
    spec:
      serviceAccountName: cacheservice
      automountServiceAccountToken: false
      # Otherwise each Service of the namespace adds variables.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        # The group that may read a TLS key, and write to a volume.
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      # Preferences, so that a small or single-zone cluster can run all nodes.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: cacheservice
              app.kubernetes.io/instance: cacheservice
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: cacheservice
              app.kubernetes.io/instance: cacheservice
      containers:
        - name: cacheservice
          image: cacheservice:0.3.0
          imagePullPolicy: IfNotPresent
          command: ["cacheservice", "serve"]
          envFrom:
            - configMapRef:
                name: cacheservice
          env:
            - name: CACHESERVICE_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # $(NAME) expands only if NAME is defined earlier in the list.
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: HEADLESS_SERVICE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.annotations['headless-service']
            # Keeps out pods of another installation that reuse an address of this one.
            - name: CACHESERVICE_CLUSTER_ID
              value: $(POD_NAMESPACE).$(HEADLESS_SERVICE)
            - name: CACHESERVICE_SEEDS
              value: $(HEADLESS_SERVICE):7700
            # With an ordinal, a starting pod also looks for pod 0, which DNS omits while it is Pending.
            - name: CACHESERVICE_ORDINAL
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            # IPv4, IPv6 or both. Brackets do no harm to an IPv4 address.
            - name: CACHESERVICE_LISTEN
              value: "[::]:7700"
            - name: CACHESERVICE_ADVERTISE
              value: "[$(POD_IP)]:7700"
            # The copies of an entry are never on one machine, and in different
            # zones where there are several. Pods have the label of their zone
            # since Kubernetes 1.35; before that it is empty.
            - name: CACHESERVICE_FAILURE_DOMAIN
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            - name: CACHESERVICE_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
          # Keeps serving until Services have stopped routing calls to this pod.
          lifecycle:
            preStop:
              sleep:
                seconds: 5
          ports:
            - name: grpc
              containerPort: 7700
          # Up to 60 s to start; liveness and readiness wait for it.
          startupProbe:
            grpc:
              port: 7700
              service: liveness
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 30
          livenessProbe:
            grpc:
              port: 7700
              service: liveness
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          readinessProbe:
            grpc:
              port: 7700
              service: readiness
            periodSeconds: 5
            timeoutSeconds: 2
            failureThreshold: 2
          resources:
            # Memory is in size/. No CPU limit: throttling would show as latency
            # and failed probes.
            requests:
              cpu: 500m
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: tmp
          emptyDir:
            sizeLimit: 64Mi
