"""Each mistake that the manual warns of and no other test shows, next to its remedy."""
