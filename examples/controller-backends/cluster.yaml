covey: 1
resources:
  web:
    class: Backend
    values: {Name: web, Greeting: hello}
  upstreams:
    class: File
    nodes: [n1]
    values:
      Path: /etc/nginx/shop.conf
      Template: {source: shop.conf.j2}
      Variables:
        listen: 127.0.0.1:8000
        ports: {resource: web, attribute: Port, nodes: all}
    on_change: [{class: Nginx, key: /etc/nginx/shop.conf, action: Reload}]
  nginx:
    class: Nginx
    nodes: [n1]
    values: {Config: /etc/nginx/shop.conf}
    after: [upstreams]
