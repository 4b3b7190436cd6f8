"""Where each message goes. Start with `router.py`; nothing here knows of sockets."""
