# PostgreSQL as Debian's systemd unit. A unit stays active when its database hangs, so a query checks it too.
covey: 1
failover:
  db:
    resources:
      - {class: OcfHeartbeatIPaddr2, key: db-address}
      - {class: Service, key: postgresql@15-main}
      - {class: PostgresqlQuery, key: postgres, check_only: true}
    requires:
      - {class: Adapter, key: eth1, when: Up}
