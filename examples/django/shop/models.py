"""The requests write customers and orders. The worker writes accounts."""

from django.db import models


class Customer(models.Model):
    id = models.BigIntegerField(primary_key=True)


class Order(models.Model):
    pk = models.CompositePrimaryKey("customer_id", "number")
    customer = models.ForeignKey(Customer, models.PROTECT)
    number = models.BigIntegerField()
    cents = models.BigIntegerField()


class Account(models.Model):
    customer_id = models.BigIntegerField(primary_key=True)
    owed_cents = models.BigIntegerField(default=0)
