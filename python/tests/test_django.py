"""Handlers that use Django's ORM."""

from postgres import Postgres
from servers import Servers, wait_until
from support import Program, Stream

WORKER = """
    import django
    from django.conf import settings

    database = dict(ENGINE="django.db.backends.postgresql", NAME="postgres", USER="postgres")
    settings.configure(DATABASES=dict(default=dict(database, HOST={host!r}, CONN_MAX_AGE=None)))
    django.setup()
    from django.db import models

    class Session(models.Model):
        pid = models.IntegerField(primary_key=True)

        class Meta:
            app_label = "test"
            db_table = "pg_stat_activity"

    own = Session.objects.filter(pid=models.Func(function="pg_backend_pid"))

    def handle(message):
        print("session", own.get().pid)

    async def handle_async(message):
        print("session", (await own.aget()).pid)

    if {kind!r} == "consumer":
        rsc.Consumer(*ARGS, **URLS, concurrency=1).run(handle)
    else:
        asyncio.run(rsc.AsyncConsumer(*ARGS, **URLS, concurrency=1).run(handle_async))
"""


def test_keeps_its_connection_until_the_database_restarts(
    servers: Servers, stream: Stream, postgres: Postgres, kind: str
) -> None:
    worker = Program.start(servers, stream, WORKER.format(host=postgres.host, kind=kind))
    stream.publish("aa")
    wait_until(stream.is_consumed)

    postgres.restart()
    stream.publish("aa")
    wait_until(stream.is_consumed)

    worker.process.terminate()
    sessions = [line for line in worker.finish().splitlines() if line.startswith("session")]
    assert len(sessions) == 4 and sessions[0] == sessions[1] != sessions[2] == sessions[3]
