covey queue put thumbnails '{"path": "a.png"}' --json
covey queue put reports --id nightly --delay 1h
covey queue ls
covey queue show reports nightly
covey queue retry thumbnails --failed
covey queue pause thumbnails
covey queue resume thumbnails
covey queue rm reports nightly
covey queue rm thumbnails --all --yes
covey queue subscribe audit 'order.*'
covey queue unsubscribe audit 'order.*' --yes
covey queue disown mail
