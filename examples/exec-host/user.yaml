covey: 6
controller: exec
classes:
  User:
    version: 1
    summary: A local system account.
    key: [Name]
    attributes:
      Name:    {type: string, kind: persistent, summary: Login name.}
      Shell:   {type: string, kind: persistent, writable: true, default: /usr/sbin/nologin, summary: Login shell.}
      Comment: {type: string, kind: persistent, writable: true, default: '', summary: Full name or purpose.}
    discover: {every: 1m}
    exec:
      get: [awk, '-F:', '$1 == ENVIRON["COVEY_KEY_Name"] { print "Comment=" $5; print "Shell=" $7 }', /etc/passwd]
      define: [useradd, --system, '--shell={Shell}', '--comment={Comment}', --, '{key.Name}']
      set: [usermod, '--shell={Shell}', '--comment={Comment}', --, '{key.Name}']
      undefine: [userdel, --, '{key.Name}']
