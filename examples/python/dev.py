"""Runs the application on throwaway servers until Ctrl-C. Arguments go to uvicorn."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import psycopg
from local_postgres import Postgres

from rsc.testing import Deployment

DIRECTORY = Path(__file__).parent
STOP_SIGNALS = signal.SIGINT, signal.SIGTERM, signal.SIGHUP


def main() -> None:
    with ExitStack() as stack:
        postgres = stack.enter_context(Postgres())
        with psycopg.connect(postgres.dsn) as db:
            db.execute((DIRECTORY / "schema.sql").read_bytes())
        deployment = stack.enter_context(Deployment())
        deployment.create_stream("order-events", "billing")
        deployment.create_stream("payment-events", "billing")

        settings = {
            "DATABASE_URL": postgres.dsn,
            "RSC_COORDINATOR": deployment.coordinator_url,
            "RSC_REDIS_URL": deployment.redis_url,
        }
        print("To use rsc, psql or another replica in a second terminal:")
        for name, value in settings.items():
            print(f"  export {name}='{value}'", flush=True)
        # Inherited RSC_* variables could hold the credentials of another deployment.
        inherited = {name: os.environ[name] for name in os.environ if not name.startswith("RSC_")}

        # In a session of its own, it gets only our SIGTERM. A second signal would cut its shutdown
        # short.
        server = subprocess.Popen(
            [sys.executable, "-m", "uvicorn", "api:app", *sys.argv[1:]],
            cwd=DIRECTORY,
            env=inherited | settings,
            start_new_session=True,
        )
        stack.callback(server.wait)
        stack.callback(server.terminate)
        server.wait()
        sys.exit("error: the application has exited")


def exit_once(*_: object) -> None:
    """Unwinds `main`, and keeps further signals from interrupting that."""
    for number in STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    sys.exit(0)


if __name__ == "__main__":
    for number in STOP_SIGNALS:
        signal.signal(number, exit_once)
    main()
