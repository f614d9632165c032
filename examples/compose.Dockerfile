# Adds a shell to Tribune's image, for the setup scripts in compose.yaml. It compiles nothing.
ARG TRIBUNE_IMAGE
FROM $TRIBUNE_IMAGE
# This BusyBox is static, so it does not depend on the image's glibc.
COPY --from=docker.io/library/busybox:1.37-musl /bin/busybox /bin/sh
