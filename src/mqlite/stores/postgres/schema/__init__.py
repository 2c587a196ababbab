"""Creates, upgrades and vacuums mqlite's tables in a PostgreSQL schema."""
