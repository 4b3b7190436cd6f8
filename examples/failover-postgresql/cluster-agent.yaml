# PostgreSQL through its OCF agent, whose monitor queries the database. Use this file or cluster.yaml, not both.
covey: 1
controllers:
  ocf:
    options:
      agents:
        db-address:
          agent: ocf:heartbeat:IPaddr2
          parameters: {ip: 192.0.2.100, cidr_netmask: 24, nic: eth1}
        db-server:
          agent: ocf:heartbeat:pgsql
          parameters:
            pgctl: /usr/lib/postgresql/15/bin/pg_ctl
            psql: /usr/lib/postgresql/15/bin/psql
            pgdata: /var/lib/postgresql/15/main
            config: /etc/postgresql/15/main/postgresql.conf
            logfile: /var/log/postgresql/postgresql-15-main.log
            socketdir: /var/run/postgresql
failover:
  db:
    resources:
      - {class: OcfHeartbeatIPaddr2, key: db-address}
      - {class: OcfHeartbeatPgsql, key: db-server}
    requires:
      - {class: Adapter, key: eth1, when: Up}
