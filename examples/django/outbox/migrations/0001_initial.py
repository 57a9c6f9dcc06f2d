"""Creates the tables that `rsc relay` and `outbox.events` use."""

import subprocess

from django.apps.registry import Apps
from django.db import migrations
from django.db.backends.base.schema import BaseDatabaseSchemaEditor


def create_tables(apps: Apps, editor: BaseDatabaseSchemaEditor) -> None:
    schema = subprocess.check_output(["rsc", "relay", "--print-schema"], text=True)
    editor.execute(schema, params=None)


class Migration(migrations.Migration):
    operations = [migrations.RunPython(create_tables)]
