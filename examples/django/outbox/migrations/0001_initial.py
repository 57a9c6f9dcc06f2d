"""Creates the tables that `rsc relay` and `outbox.events` use."""

from django.db import migrations

from ..schema import apply_schema


class Migration(migrations.Migration):
    operations = [migrations.RunPython(apply_schema)]
