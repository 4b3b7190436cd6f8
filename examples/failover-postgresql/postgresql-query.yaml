# /etc/covey/postgresql-query.yaml: whether this host's PostgreSQL answers a query.
covey: 1
controller: exec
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
