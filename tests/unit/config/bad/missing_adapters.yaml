node: {name: n1}
#1 config.missing add a 'cluster:' section (name, servers, secret), or write adapters:
security: {key: {file: n1.key}}
