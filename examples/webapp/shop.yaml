covey: 1
applications:
  shop:
    users: [shop]
    services: [shop, warehouse]
    topics: [order.placed]
    queues: [mail, packing, inventory]
    keys: [/app/shop/prices/, /app/warehouse/]
