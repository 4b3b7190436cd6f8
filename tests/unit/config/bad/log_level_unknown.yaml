node: {name: n1, adapters: [127.1.0.1/16]}
security: {mode: open}
log: {level: warn}
#            ^ config.bad_value did you mean 'warning'?
