# The container image: `docker build -t tribune:0.2.0 .`

FROM docker.io/library/rust:1.100.1-bookworm AS build
# The image gets this stage's glibc, so update it.
# Debian removes old versions, so a pinned one would stop installing.
# hadolint ignore=DL3008
RUN apt-get update && apt-get install -y --no-install-recommends libc6 python3-pip && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
ARG TARGETARCH
# The caches keep the downloaded crates, Zig and the compiled dependencies between builds. Cargo detects changes by
# modification time, so without `touch` it could reuse crates that it compiled from another checkout. A cache is not
# part of the stage, so the result is moved out of it.
RUN --mount=type=cache,id=tribune-crates-$TARGETARCH,target=/usr/local/cargo/registry,sharing=locked \
    --mount=type=cache,id=tribune-tools-$TARGETARCH,target=/root/.cache \
    --mount=type=cache,id=tribune-target-$TARGETARCH,target=/src/target,sharing=locked \
    find crates -type f -exec touch {} + && packaging/build image-files && mv target/image-files /image-files

# `packaging/build image` replaces this stage with the files that it has built, using `--build-context`.
FROM scratch AS files
COPY --from=build /image-files/ /

FROM scratch
LABEL org.opencontainers.image.title="Tribune" org.opencontainers.image.licenses="Apache-2.0"
COPY --from=files /root/ /
COPY --from=files --chown=65532:65532 /empty/ /consul/data/
COPY --from=files --chown=65532:65532 /empty/ /var/lib/tribune/
ENV PATH=/usr/local/bin:/bin CONSUL_CONFIG_DIR=/consul/config
# A numeric ID, so that Kubernetes can verify that it is not root.
USER 65532:65532
WORKDIR /var/lib/tribune
VOLUME /consul/data
EXPOSE 8300 8301 8301/udp 8302 8500 8600 8600/udp
ENTRYPOINT ["/usr/local/bin/docker-entrypoint.sh"]
CMD ["agent", "-dev", "-client=0.0.0.0"]
