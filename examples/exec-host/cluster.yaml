covey: 1
resources:
  shop-user:
    class: User
    values: {Name: shop, Comment: The web shop}
  shop-cleanup:
    class: CronEntry
    values: {Name: shop-cleanup, Schedule: '0 3 * * *', User: shop, Command: 'find /srv/shop/tmp -mtime +7 -delete'}
    after: [shop-user]
  backlog:
    class: Sysctl
    values: {Name: net.core.somaxconn, Value: '8192'}
