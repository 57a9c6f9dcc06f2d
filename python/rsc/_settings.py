"""Connection settings. Their `repr` omits URLs and passwords."""

import os
import re
from collections.abc import Mapping
from typing import Literal, Self, TypeAlias, cast, get_args

from . import _checks as check
from ._checks import Duration, Path
from .errors import ConfigError

Urls: TypeAlias = str | list[str] | tuple[str, ...]
_Mode: TypeAlias = Literal["standalone", "cluster", "sentinel"]

# Only a comma before a scheme separates URLs, so a password can contain commas.
_URL_SEPARATOR = re.compile(r",\s*(?=[^,]*://)")
_CONNECTION_VARIABLE = re.compile(
    "RSC_(COORDINATOR(_CA_FILE)?|TOKEN|USER|PASSWORD"
    "|REDIS_(URL|MODE|SENTINEL_MASTER|USERNAME|PASSWORD(_FILE)?|CA_FILE))"
)


class Credentials:
    """Credentials for the coordinator. Create them with one of the class methods."""

    _call: tuple[str, ...]

    def __init__(self) -> None:
        raise TypeError("use Credentials.login, .basic, .token or .token_file")

    @classmethod
    def _new(cls, *call: str) -> Self:
        credentials = object.__new__(cls)
        credentials._call = call
        return credentials

    @classmethod
    def login(cls, username: str, password: str) -> Self:
        """Logs in for a token, and again after half its lifetime or when it is rejected."""
        return cls._new("login", check.text("username", username), check.text("password", password))

    @classmethod
    def basic(cls, username: str, password: str) -> Self:
        """Sends the username and password with every request."""
        return cls._new("basic", check.text("username", username), check.text("password", password))

    @classmethod
    def token(cls, token: str) -> Self:
        """Uses a fixed token. The client fails once it expires."""
        return cls._new("token", check.text("token", token))

    @classmethod
    def token_file(cls, path: Path) -> Self:
        """Reads a token from a file, and again every minute or when it is rejected."""
        return cls._new("token_file", check.text("path", check.path("path", path)))

    def __repr__(self) -> str:
        return f"Credentials.{self._call[0]}(...)"


class RedisSettings:
    """Redis settings for Cluster, Sentinel, a password file or custom TLS.

    Args:
        urls: One server, some cluster nodes or all sentinels. Use `rediss://` for TLS. The
            credentials in a sentinel's URL apply only to that sentinel.
        mode: The kind of deployment.
        sentinel_master: The master's name, in sentinel mode.
        username, password, database: Override the URL.
        password_file: A file with the password, read again for every new connection.
        ca_file: PEM file of trusted CAs, read for every new connection. Default: the system roots.
        certificate_file, key_file: PEM files for mutual TLS, read again for every new connection.
        server_name: The name to verify in certificates. Default: each server's host.
        tls_insecure: Accepts any server certificate, which lets an attacker pose as the server.
        node_mappings: Maps each announced `host:port` to a reachable one.
        connect_timeout: Time limit for each step of connecting. Default: 1 s.
    """

    def __init__(
        self,
        urls: Urls,
        *,
        mode: _Mode = "standalone",
        sentinel_master: str | None = None,
        username: str | None = None,
        password: str | None = None,
        password_file: Path | None = None,
        database: int | None = None,
        ca_file: Path | None = None,
        certificate_file: Path | None = None,
        key_file: Path | None = None,
        server_name: str | None = None,
        tls_insecure: bool = False,
        node_mappings: Mapping[str, str] | None = None,
        connect_timeout: Duration | None = None,
    ) -> None:
        self._mode = check.choice("mode", mode, "standalone", "cluster", "sentinel")
        if (mode == "sentinel") != (sentinel_master is not None):
            raise ConfigError("mode='sentinel' and sentinel_master require each other")
        if not isinstance(node_mappings, Mapping | None):
            raise check.wrong_type("node_mappings", "a mapping", node_mappings)
        self._values: dict[str, object] = {
            "urls": check.texts("urls", urls),
            "is_cluster": mode == "cluster",
            "sentinel_master": check.optional_text("sentinel_master", sentinel_master),
            "username": check.optional_text("username", username),
            "password": check.optional_text("password", password),
            "password_file": check.optional_path("password_file", password_file),
            "database": check.optional_count("database", database, low=0),
            "ca_file": check.optional_path("ca_file", ca_file),
            "certificate_file": check.optional_path("certificate_file", certificate_file),
            "key_file": check.optional_path("key_file", key_file),
            "server_name": check.optional_text("server_name", server_name),
            "tls_insecure": check.instance("tls_insecure", tls_insecure, bool),
            "node_mappings": dict(
                check.texts("node_mappings", pair) for pair in (node_mappings or {}).items()
            ),
            **check.durations(connect_timeout=connect_timeout),
        }

    def __repr__(self) -> str:
        return f"RedisSettings(..., mode={self._mode!r})"


def _variable(name: str) -> str | None:
    return os.environ.get(name) or None


def _required_variable(name: str, argument: str) -> str:
    value = _variable(name)
    if value is None:
        raise ConfigError(f"pass {argument}, or set {name}")
    return value


def _has_no_settings(*arguments: object) -> bool:
    """Returns whether the Rust client has to choose its default addresses.

    One setting is enough to require all addresses, so that a password never goes to a default
    address, and a process that is half configured does not use a local server.
    """
    variables = filter(_CONNECTION_VARIABLE.fullmatch, list(os.environ))
    return all(argument is None for argument in arguments) and not any(map(_variable, variables))


def _credentials_from_environment() -> Credentials | None:
    if token := _variable("RSC_TOKEN"):
        return Credentials.token(token)
    if user := _variable("RSC_USER"):
        return Credentials.login(user, _required_variable("RSC_PASSWORD", "credentials"))
    return None


def _redis_from_environment() -> RedisSettings:
    urls = _URL_SEPARATOR.split(_required_variable("RSC_REDIS_URL", "redis"))
    mode = _variable("RSC_REDIS_MODE") or "standalone"
    master = _variable("RSC_REDIS_SENTINEL_MASTER")
    if mode not in get_args(_Mode):
        raise ConfigError("RSC_REDIS_MODE must be standalone, cluster or sentinel")
    if (mode == "sentinel") != (master is not None):
        raise ConfigError(
            "RSC_REDIS_MODE=sentinel and RSC_REDIS_SENTINEL_MASTER require each other"
        )
    return RedisSettings(
        urls,
        mode=cast(_Mode, mode),
        sentinel_master=master,
        username=_variable("RSC_REDIS_USERNAME"),
        password=_variable("RSC_REDIS_PASSWORD"),
        password_file=_variable("RSC_REDIS_PASSWORD_FILE"),
        ca_file=_variable("RSC_REDIS_CA_FILE"),
    )


def coordinator_connection(
    coordinator: Urls | None,
    redis: str | RedisSettings | None,
    credentials: Credentials | None,
    coordinator_ca_file: Path | None,
) -> dict[str, object]:
    """Checks the settings that all clients share.

    Secrets are read from the environment only together with the address that they belong to, so
    that they are never sent to a server that the caller named.
    """
    if _has_no_settings(coordinator, redis, credentials, coordinator_ca_file):
        return {"coordinators": [], "credentials": (), "coordinator_ca_file": None}
    if coordinator is None:
        coordinator = _required_variable("RSC_COORDINATOR", "coordinator").split(",")
        if credentials is None:
            credentials = _credentials_from_environment()
        if coordinator_ca_file is None:
            coordinator_ca_file = _variable("RSC_COORDINATOR_CA_FILE")
    if not isinstance(credentials, Credentials | None):
        raise check.wrong_type("credentials", "Credentials", credentials)
    urls = check.texts("coordinator", coordinator)
    if not urls:
        raise ConfigError("coordinator: a coordinator URL is required")
    return {
        "coordinators": urls,
        "credentials": credentials._call if credentials else (),
        "coordinator_ca_file": check.optional_path("coordinator_ca_file", coordinator_ca_file),
    }


def connection(
    stream: str,
    coordinator: Urls | None,
    redis: str | RedisSettings | None,
    credentials: Credentials | None,
    coordinator_ca_file: Path | None,
    command_timeout: Duration | None,
) -> dict[str, object]:
    """Checks the settings that consumers and producers share."""
    settings = coordinator_connection(coordinator, redis, credentials, coordinator_ca_file)
    uses_defaults = not settings["coordinators"]
    return {
        "stream": check.text("stream", stream),
        **settings,
        "redis": None if uses_defaults else _redis_connection(redis),
        **check.durations(command_timeout=command_timeout),
    }


def _redis_connection(redis: str | RedisSettings | None) -> dict[str, object]:
    if redis is None:
        redis = _redis_from_environment()
    if not isinstance(redis, str | RedisSettings):
        raise check.wrong_type("redis", "a URL or RedisSettings", redis)
    settings = RedisSettings(check.text("redis", redis)) if isinstance(redis, str) else redis
    return {**settings._values, "is_url": isinstance(redis, str)}
