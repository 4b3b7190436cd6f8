"""The plugins that come with covey, but use only what any plugin may use. `README.md` says which to read for what."""
