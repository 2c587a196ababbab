"""Adapters for other libraries. Each needs the extra of the same name, and is imported only on
demand."""
