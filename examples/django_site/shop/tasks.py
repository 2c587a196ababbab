from django.db import transaction

from .models import Order

try:
    from django.tasks import task
except ImportError:  # before Django 6.0
    from django_tasks import task


@task
def confirm(order_id: int) -> None:
    print(f"confirmed: {Order.objects.get(id=order_id).article}", flush=True)


@transaction.atomic
def order(article: str) -> None:
    """Commits the row and its task together, so a worker never finds the task without the row."""
    confirm.enqueue(Order.objects.create(article=article).id)
