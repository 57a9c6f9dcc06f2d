"""Adds headers, sent rows and scheduled events to the tables of `rsc` 0.11."""

from django.db import migrations

from ..schema import apply_schema


class Migration(migrations.Migration):
    dependencies = [("outbox", "0001_initial")]
    # Going back needs no change, because the older code runs on the new tables.
    operations = [migrations.RunPython(apply_schema, migrations.RunPython.noop)]
