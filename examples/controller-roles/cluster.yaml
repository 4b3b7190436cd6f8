covey: 1
controllers:
  roles:
    options:
      server: host=db.example.org user=covey dbname=postgres sslmode=verify-full
      password: {file: /etc/covey/postgresql.password}
resources:
  shop-owner:
    class: Role
    values: {Name: shop, Password: {file: /etc/covey/shop.password}}
  reports:
    class: Role
    values: {Name: reports, ConnectionLimit: 5}
  shop:
    class: Database
    values: {Name: shop, Owner: shop, Encoding: UTF8}
  reports-on-shop:
    class: Grant
    values: {Database: shop, Role: reports, Privilege: CONNECT}
