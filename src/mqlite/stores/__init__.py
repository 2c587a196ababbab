"""Stores run the engine's operations: one package for each database, and the code they share."""
