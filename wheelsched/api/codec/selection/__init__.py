"""Which jobs a request selects, and in which order it changes them."""
