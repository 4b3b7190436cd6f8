"""numpy arrays as values on the bus. numpy is optional, and is imported only when an array arrives."""
