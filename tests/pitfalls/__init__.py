"""Each mistake in `docs/production.md` that no other test shows, next to its remedy."""
