# Builds an unprivileged image with one static binary. See deploy/README.md.

# Must provide Rust, a C compiler and the CA certificates to ship.
ARG BUILD_IMAGE=docker.io/library/rust:1.100.1-slim-bookworm
# The binary needs nothing from the base image.
ARG BASE_IMAGE=scratch

FROM ${BUILD_IMAGE} AS build
# Use "dev" for a faster test build.
ARG PROFILE=dist
# Shown by `rsc --version`. The build context has no Git history.
ARG COMMIT=
SHELL ["/bin/bash", "-euo", "pipefail", "-c"]
WORKDIR /src
COPY . .
# An explicit target keeps build scripts and procedural macros dynamically linked.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target \
    host=$(rustc -vV | sed -n 's/^host: //p'); \
    CARGO_HOME=/usr/local/cargo RSC_COMMIT="${COMMIT}" RUSTFLAGS='-C target-feature=+crt-static' \
      cargo build --locked --profile "${PROFILE}" --target "$host" --bin rsc; \
    install -D -s "target/$host/${PROFILE/#dev/debug}/rsc" /image/usr/local/bin/rsc; \
    install -D -m 644 /etc/ssl/certs/ca-certificates.crt /image/etc/ssl/certs/ca-certificates.crt; \
    install -D -m 644 -t /image/usr/share/doc/rsc LICENSE-APACHE LICENSE-MIT; \
    install -d /image/etc/rsc; \
    printf '[server]\nlisten = "0.0.0.0:8080"\n' >/image/etc/rsc/rsc.toml; \
    echo 'hosts: files dns' >/image/etc/nsswitch.conf; \
    echo 'rsc:x:65532:65532::/:/usr/sbin/nologin' >/image/etc/passwd; \
    echo 'rsc:x:65532:' >/image/etc/group

# hadolint ignore=DL3006
FROM ${BASE_IMAGE}
ARG COMMIT=
ARG VERSION=
LABEL org.opencontainers.image.title="Redis Stream Coordinator" \
      org.opencontainers.image.description="Decides which consumer may read which shard of a sharded Redis Stream" \
      org.opencontainers.image.licenses="MIT OR Apache-2.0" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${COMMIT}"
COPY --from=build /image/ /
USER 65532:65532
# Unlike a flag in CMD, this also applies when the caller passes arguments.
ENV RSC_CONFIG=/etc/rsc/rsc.toml
# The ports of the image's own rsc.toml, and of the production guide.
EXPOSE 8080 8443
# Swarm restarts an unhealthy container, which would only move an overload to the next coordinator.
HEALTHCHECK --interval=10s --timeout=6s --start-period=10s --retries=12 \
  CMD ["/usr/local/bin/rsc", "config", "probe"]
ENTRYPOINT ["/usr/local/bin/rsc"]
CMD ["serve"]
