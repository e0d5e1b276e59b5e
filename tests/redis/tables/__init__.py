"""What compare.py makes its commands of, a file for each type."""
