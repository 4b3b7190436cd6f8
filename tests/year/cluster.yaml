# The settings that last all year. A container is a file beside the state directory, with a second file while it runs.
covey: 1
controllers:
  exec:
    options:
      classes:
        Container:
          version: 1
          key: [Name]
          attributes:
            Name: {type: string, kind: persistent}
            Image: {type: string, kind: persistent, writable: true}
            Running: {type: bool, kind: dynamic}
          actions:
            Start: {effects: [Running]}
            Stop: {effects: [Running]}
          exec:
            get: [sh, -c, 'test ! -e "$COVEY_STATE.$1" || cat "$COVEY_STATE.$1"', sh, '{key.Name}']
            set: [sh, -c, 'echo "Image=$2" > "$COVEY_STATE.$1"', sh, '{key.Name}', '{Image}']
            undefine: [sh, -c, 'rm -f "$COVEY_STATE.$1" "$COVEY_STATE.$1.pid"', sh, '{key.Name}']
            command: [sh, -c, 'test -e "$COVEY_STATE.$1.pid" && echo Running=1 || echo Running=0', sh, '{key.Name}']
            actions:
              Start: [sh, -c, ': > "$COVEY_STATE.$1.pid"', sh, '{key.Name}']
              Stop: [sh, -c, 'rm -f "$COVEY_STATE.$1.pid"', sh, '{key.Name}']
conditions:
  bad-image: {class: Container, select: 'Image == "bad"', event: 'Running == true', responses: [announce]}
responses:
  announce: {event: app.alert, on: both}
