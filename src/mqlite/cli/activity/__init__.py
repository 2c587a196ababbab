"""Commands for operators: workers, failures, bulk actions, task statistics and the console."""
