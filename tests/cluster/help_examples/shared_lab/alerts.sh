covey condition examples > conditions.yaml
covey condition define conditions.yaml
covey condition clear disk-full

cat >conditions.yaml <<'END'
covey: 1
conditions:
  var-full: {class: FileSystem, event: 'PercentUsed > 100', responses: [mail-admin]}
responses:
  mail-admin: {log: warning}
END
covey response define conditions.yaml
covey response ls
covey response show mail-admin
covey response test mail-admin
covey condition ls
covey condition show var-full
covey condition test var-full
covey condition silence --node n2 --for 2h --reason 'new disks'
covey condition silences
covey condition unsilence --node n2
covey condition undefine var-full --yes
covey response undefine mail-admin --yes
echo '{covey: 1, conditions: {}, responses: {}}' | covey cluster apply - --prune --yes
