"""Commands for operators: workers, attempts, failure groups, bulk actions, tasks and the console."""
