"""A case for each method and command that lists, counts or deletes many keys, by port."""
