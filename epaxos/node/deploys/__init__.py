"""What a replica does while its machine is other code than that of its data, or of its peers."""
