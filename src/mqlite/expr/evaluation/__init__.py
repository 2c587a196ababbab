"""The last stage of compiling an expression: `lowering` turns its syntax tree into a tree of
objects that can be run. The other modules here define those objects."""
