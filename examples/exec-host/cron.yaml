covey: 6
controller: exec
classes:
  CronEntry:
    version: 1
    summary: A job in /etc/cron.d.
    key: [Name]
    attributes:
      Name:     {type: string, kind: persistent, summary: 'Letters, digits, - and _.'}
      Schedule: {type: string, kind: persistent, writable: true, required: true, summary: 'As in crontab(5).'}
      User:     {type: string, kind: persistent, writable: true, default: root, summary: The user who runs it.}
      Command:  {type: string, kind: persistent, writable: true, required: true, summary: 'One line; write % as \%.'}
    discover: {every: 1m}
    exec:
      get:
        - sh
        - -ec
        - |
          [ -e "/etc/cron.d/covey-$COVEY_KEY_Name" ] || exit 0
          paste -s "/etc/cron.d/covey-$COVEY_KEY_Name" | sed 's/^/Schedule=/; s/\t/\nUser=/; s/\t/\nCommand=/'
      set:
        - sh
        - -ec
        - |
          case $COVEY_KEY_Name in *[!A-Za-z0-9_-]*) echo "cron would ignore this name" >&2; exit 1; esac
          case $COVEY_VALUE_Schedule$COVEY_VALUE_User$COVEY_VALUE_Command in
            *[[:cntrl:]]*) echo "an entry must be one line without tabs" >&2; exit 1
          esac
          file=/etc/cron.d/covey-$COVEY_KEY_Name; umask 022
          printf '%s\t%s\t%s\n' "$COVEY_VALUE_Schedule" "$COVEY_VALUE_User" "$COVEY_VALUE_Command" > "$file.new"
          mv "$file.new" "$file"
      undefine: [rm, '/etc/cron.d/covey-{key.Name}']
