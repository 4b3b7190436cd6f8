# PostgreSQL as Debian's systemd unit. A unit stays active when its database hangs, so a query checks it too.
covey: 1
controllers:
  ocf:
    options:
      agents:
        db-address:
          agent: ocf:heartbeat:IPaddr2
          parameters: {ip: 192.0.2.100, cidr_netmask: 24, nic: eth1}
  service:
    options: {units: [postgresql@15-main]}
  exec:
    options:
      classes:
        PostgresqlQuery:
          version: 1
          summary: A query to a local PostgreSQL database.
          key: [Database]
          attributes:
            Database: {type: string, kind: persistent, summary: Database name.}
            Running:  {type: bool, kind: dynamic, summary: Whether the query succeeds.}
          exec:
            resources: [{Database: postgres}]
            timeout: 10s
            command:
              - sh
              - -c
              - >-
                PGCONNECT_TIMEOUT=5 runuser -u postgres --
                /usr/lib/postgresql/15/bin/psql -XAt -d "$COVEY_KEY_Database" -c "SELECT 'Running=true'"
                || echo Running=false
failover:
  db:
    resources:
      - {class: OcfHeartbeatIPaddr2, key: db-address}
      - {class: Service, key: postgresql@15-main}
      - {class: PostgresqlQuery, key: postgres, check_only: true}
    requires:
      - {class: Adapter, key: eth1, when: Up}
