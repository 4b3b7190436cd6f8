covey: 1
resources:
  upstreams:
    class: File
    values:
      Path: /etc/nginx/conf.d/upstreams.conf
      Template: {source: upstreams.conf.j2}
      Validate: [nginx, -t]
    on_change: [{class: Service, key: nginx, action: Reload}]
  site:
    class: File
    values:
      Path: /etc/nginx/sites-enabled/shop
      Template: {source: shop.conf.j2}
      Variables: {max_upload: 4m}
      Validate: [nginx, -t]
    per_node:
      db3: {Variables: {max_upload: 16m}}
    after: [upstreams]
    on_change: [{class: Service, key: nginx, action: Reload}]
    rollout: {at_once: 1, check: [curl, -fsS, 'http://localhost:8000/health']}
  unit:
    class: File
    values: {Path: /etc/systemd/system/nginx.service, Content: {source: nginx.service}}
    on_change: [{class: Service, key: nginx, action: Restart}]
    rollout: {at_once: 1}
  nginx:
    class: Service
    values: {Name: nginx, StartAtBoot: true, ShouldRun: true}
    after: [site, unit]
