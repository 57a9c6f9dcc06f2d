"""The database's address and credentials come from PGHOST, PGPORT, PGUSER and PGPASSWORD."""

import os

INSTALLED_APPS = ["outbox", "shop"]
ROOT_URLCONF = "shop.urls"
ALLOWED_HOSTS = os.environ.get("ALLOWED_HOSTS", "localhost,127.0.0.1").split(",")
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
TIME_ZONE = "UTC"

DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": os.environ["PGDATABASE"],
        # Without this, the worker would connect again for every message.
        "CONN_MAX_AGE": 600,
        "CONN_HEALTH_CHECKS": True,
        # These detect a server that has vanished without closing its connections.
        "OPTIONS": {"connect_timeout": 5, "keepalives_idle": 10, "tcp_user_timeout": 20_000},
    }
}

LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"console": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["console"], "level": "WARNING"},
}
