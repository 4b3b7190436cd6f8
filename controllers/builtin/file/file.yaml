covey: 4
controller: file
classes:
  File:
    version: 2
    summary: A declared file, directory or symbolic link.
    key: [Path]
    change_role: admin
    change_deadline: 10m
    attributes:
      Path:      {type: string, kind: persistent, summary: Absolute path.}
      Type:      {type: string, kind: persistent, writable: true, optional: true, enum: [file, directory, link, absent], replaced_by: [Content, Template, Target], summary: 'A new one is a link if it has a Target, and otherwise a file.'}
      Content:   {type: content, kind: persistent, writable: true, optional: true, replaced_by: [Template, Target], summary: The content of a file.}
      Template:  {type: content, kind: persistent, writable: true, optional: true, replaced_by: [Content, Target], summary: A Jinja2 template for the content.}
      Variables: {type: map, values: any, kind: persistent, writable: true, optional: true, replaced_by: [Content, Template, Target], summary: 'Values for the template; {file: PATH} is a secret on the node.'}
      Syntax:    {type: string, kind: persistent, writable: true, optional: true, enum: [ansible], replaced_by: [Content, Template, Target], summary: Render the template as Ansible does.}
      KeyOrder:  {type: string, kind: persistent, writable: true, optional: true, replaced_by: [Content, Template, Target], summary: 'With Syntax, an apply sets this to a digest of the order of the keys in Variables.'}
      Target:    {type: string, kind: persistent, writable: true, optional: true, replaced_by: [Content, Template], summary: Where a link points.}
      Owner:     {type: string, kind: persistent, writable: true, optional: true, summary: User name or number.}
      Group:     {type: string, kind: persistent, writable: true, optional: true, summary: Group name or number.}
      Mode:      {type: string, kind: persistent, writable: true, optional: true, summary: "Permissions in octal, such as '0644'."}
      Validate:  {type: [string], kind: persistent, writable: true, optional: true, replaced_by: [Content, Template, Target], summary: 'A command that must accept new content: a copy at {path}, or else the file in place.'}
    actions:
      Diff:
        summary: Compare the content on the host with the declaration.
        role: admin
        result:
          Diff:  {type: string, sensitive: true, summary: A unified diff from the host to the declaration.}
          Saved: {type: string, summary: The directory on the node for saved copies of the file.}
