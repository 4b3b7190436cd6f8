# PostgreSQL without shared storage: a primary with synchronous replicas. Use only one of the cluster files.
covey: 1
controllers:
  postgresql:
    options:
      instances:
        main:
          data: /var/lib/postgresql/15/main
          replication_password: {file: /etc/covey/replication.password}
  ocf:
    options:
      agents:
        db-address:
          agent: ocf:heartbeat:IPaddr2
          parameters: {ip: 192.0.2.100, cidr_netmask: 24, nic: eth1}
failover:
  db:
    nodes: [n1, n2, n3]
    replicated: {class: PostgresqlInstance, key: main}
    resources:
      - {class: OcfHeartbeatIPaddr2, key: db-address}
    requires: [{class: Adapter, key: eth1, when: Up}]
