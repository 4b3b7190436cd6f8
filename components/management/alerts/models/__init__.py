"""The models of conditions and responses, as users write them."""
