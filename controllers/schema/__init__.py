"""Class descriptions, and the values that conform to them."""
