"""The features for managing a cluster. The core runs without them, and never imports them. See `README.md`."""
