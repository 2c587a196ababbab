"""An order system: a shop publishes events, and three services subscribe. See docs/events.md."""
