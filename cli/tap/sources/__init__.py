"""Where records come from: the taps on brokers, and recordings."""
