# Three agents without state, which share the tables of the network "default".
apiVersion: v1
kind: Service
metadata:
  name: networkdb-gossip
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: networkdb}
  ports:
    - {name: gossip-tcp, port: 7946, protocol: TCP}
    - {name: gossip-udp, port: 7946, protocol: UDP}
---
apiVersion: v1
kind: Service
metadata:
  name: networkdb
spec:
  selector: {app: networkdb}
  ports:
    - {name: http, port: 2000}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: networkdb
spec:
  replicas: 3
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels: {app: networkdb}
  template:
    metadata:
      labels: {app: networkdb}
    spec:
      # The variables of the service "networkdb" would begin with NETWORKDB_.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        fsGroup: 65532
      containers:
        - name: networkdb
          image: registry.example.com/networkdb:0.1.8
          args:
            - agent
            - --join=networkdb-gossip
            - --network=default
            - --advertise-addr=$(POD_IP)
            - --key-file=/run/secrets/networkdb/key
            - --diagnostic-addr=0.0.0.0
            - --network-diagnostic-port=2000
            - --diagnostic-token-file=/run/secrets/networkdb/token
          env:
            - name: POD_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
          readinessProbe:
            httpGet: {path: /v1/ready, port: 2000}
            periodSeconds: 2
          livenessProbe:
            tcpSocket: {port: 2000}
          resources:
            limits: {memory: 512Mi}
          volumeMounts:
            - {name: secrets, mountPath: /run/secrets/networkdb, readOnly: true}
      volumes:
        - name: secrets
          secret: {secretName: networkdb, defaultMode: 0440}
