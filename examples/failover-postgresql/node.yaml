# /etc/covey/node.yaml, the same on all three hosts. Cluster traffic uses eth0, and clients use eth1.
node:
  adapters: [eth0]
cluster:
  name: db
  servers: [n1, n2, n3]
  secret: {file: cluster.secret}
