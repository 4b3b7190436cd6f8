covey: 4
controller: backends
classes:
  Backend:
    version: 1
    summary: A web server that picks a free port whenever it starts.
    key: [Name]
    attributes:
      Name:     {type: string, kind: persistent, summary: Any name.}
      Greeting: {type: string, kind: persistent, writable: true, default: hello, summary: What it responds. A change restarts it.}
      Port:     {type: uint32, kind: persistent, summary: Its TCP port on the node's address.}
    discover: {every: 10s}
  Nginx:
    version: 1
    summary: A running nginx.
    key: [Config]
    change_role: admin
    attributes:
      Config: {type: string, kind: persistent, summary: Absolute path of its configuration.}
    actions:
      Reload: {summary: Read the configuration again.}
    discover: {every: 10s}
