# /etc/covey/node.yaml, the same on all three hosts. Cluster traffic uses eth0, and clients use eth1.
node:
  adapters: [eth0]
cluster:
  name: db
  servers: [n1, n2, n3]
  secret: {file: cluster.secret}
controllers:
  ocf:
    options:
      agents:
        db-address:
          agent: ocf:heartbeat:IPaddr2
          parameters: {ip: 192.0.2.100, cidr_netmask: 24, nic: eth1}
        db-server:                  # only for cluster-agent.yaml
          agent: ocf:heartbeat:pgsql
          parameters:
            pgctl: /usr/lib/postgresql/15/bin/pg_ctl
            psql: /usr/lib/postgresql/15/bin/psql
            pgdata: /var/lib/postgresql/15/main
            config: /etc/postgresql/15/main/postgresql.conf
            logfile: /var/log/postgresql/postgresql-15-main.log
            socketdir: /var/run/postgresql
  service:                          # only for cluster.yaml
    options: {units: [postgresql@15-main]}
  exec:                             # only for cluster.yaml
    options: {files: [postgresql-query.yaml]}
