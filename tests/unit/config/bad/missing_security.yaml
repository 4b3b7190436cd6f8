node: {name: n1, adapters: [127.1.0.1/16]}
#1 config.missing add a 'cluster:' section (name, servers, secret), or write security: {key: {file: n1.key}}
