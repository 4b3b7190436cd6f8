covey: 1
controllers:
  redis:
    options:
      servers:
        sessions:
          directory: /srv/redis/sessions
          password: {file: /etc/covey/redis.password}
          bind: [0.0.0.0]
          port: 6380
          max_memory: 256MiB
          settings: [appendonly yes]
failover:
  sessions:
    resources: [{class: RedisServer, key: sessions}]
    fence: none   # with shared storage, set up a fence device or a watchdog instead
