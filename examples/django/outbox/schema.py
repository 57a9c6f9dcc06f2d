"""Applies the SQL of the installed `rsc`, which creates the tables or upgrades them."""

import subprocess

from django.apps.registry import Apps
from django.db.backends.base.schema import BaseDatabaseSchemaEditor


def apply_schema(apps: Apps, editor: BaseDatabaseSchemaEditor) -> None:
    schema = subprocess.check_output(["rsc", "relay", "--print-schema"], text=True)
    editor.execute(schema, params=None)
