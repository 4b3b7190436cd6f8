"""`covey.App`: a thin layer over `serve`, `subscribe` and `work`, which uses only covey's public names."""
