# PostgreSQL through its OCF agent, whose monitor queries the database. Use this file or cluster.yaml, not both.
covey: 1
failover:
  db:
    resources:
      - {class: OcfHeartbeatIPaddr2, key: db-address}
      - {class: OcfHeartbeatPgsql, key: db-server}
    requires:
      - {class: Adapter, key: eth1, when: Up}
