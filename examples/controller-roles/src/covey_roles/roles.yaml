covey: 6
controller: roles
classes:
  Role:
    version: 1
    summary: A role of the shared PostgreSQL, other than a superuser or a predefined one.
    scope: cluster
    key: [Name]
    change_role: admin
    attributes:
      Name:            {type: string, kind: persistent, summary: The role's name.}
      Login:           {type: bool, kind: persistent, writable: true, default: true, summary: Whether it may log in.}
      ConnectionLimit: {type: int32, kind: persistent, writable: true, min: -1, default: -1, summary: Most sessions at once; -1 is no limit.}
      Password:        {type: string, kind: persistent, writable: true, optional: true, sensitive: true, summary: Its password.}
    discover: {every: 1m}
  Database:
    version: 1
    summary: A database, other than postgres, a template or the controller's own. Removing it deletes its data.
    scope: cluster
    key: [Name]
    depends: [Role]
    change_role: admin
    change_deadline: 1m
    attributes:
      Name:     {type: string, kind: persistent, summary: The database's name.}
      Owner:    {type: string, kind: persistent, writable: true, required: true, summary: The role that owns it.}
      Encoding: {type: string, kind: persistent, optional: true, create_only: true, summary: 'As the server spells it, such as UTF8.'}
      Size:     {type: uint64, kind: dynamic, unit: By, summary: Disk space in use.}
    discover: {every: 1m}
    poll: {every: 30s}
  Grant:
    version: 1
    summary: One privilege of a role on a database.
    scope: cluster
    key: [Database, Role, Privilege]
    depends: [Database, Role]
    change_role: admin
    attributes:
      Database:  {type: string, kind: persistent, summary: The database's name.}
      Role:      {type: string, kind: persistent, summary: The role's name.}
      Privilege: {type: string, kind: persistent, enum: [CONNECT, CREATE, TEMPORARY], summary: What the role may do.}
    discover: {every: 1m}
