"""What operators ask for: workers, attempts, failure groups, task statistics and bulk actions."""
