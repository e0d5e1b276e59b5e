"""What `scripts/clients/python generate` writes."""
