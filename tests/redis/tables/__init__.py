"""The templates from which compare.py generates commands, with one file for each data type."""
