covey: 1
failover:
  web:
    nodes: [n3, n2, n1]
    fence: none   # a lab has no host to turn off
    resources:
      - {class: Flag, key: web}
