"""What a replica does while its machine's code differs from the code of its log, or of its peers."""
