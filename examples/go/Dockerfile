# Builds the service. Its context is the repository's root, which has the library. See README.md.

ARG GO_IMAGE=docker.io/library/golang:1.27
# It must have the library's version.
ARG RSC_IMAGE=redis-stream-coordinator:0.12.0

# hadolint ignore=DL3006
FROM ${RSC_IMAGE} AS rsc

FROM ${GO_IMAGE} AS build
COPY go /src/go
COPY examples/go /src/examples/go
WORKDIR /src/examples/go
RUN CGO_ENABLED=0 go build -o /billing .

FROM scratch
# The library runs this static program as its child process.
COPY --from=rsc /usr/local/bin/rsc /usr/local/bin/
COPY --from=rsc /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=rsc /etc/nsswitch.conf /etc/
COPY --from=build /billing /usr/local/bin/
ENV PATH=/usr/local/bin LISTEN=:4000
USER 65532:65532
ENTRYPOINT ["billing"]
