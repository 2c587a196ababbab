"""An order system: a shop publishes events, and three services subscribe. See docs/examples.md.

cd examples
python -m orders.prepare shop.db
python -m orders.shop place ada 1999 EUR
mqlite worker orders.mail --db shop.db
"""
