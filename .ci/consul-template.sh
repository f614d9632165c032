# Builds consul-template for the script that sources this file, unless TRIBUNE_TEST_CONSUL_TEMPLATE is its path.
# shellcheck shell=bash

if [ -z "${TRIBUNE_TEST_CONSUL_TEMPLATE:-}" ]; then
    version=v0.41.1
    prefix=$(realpath -m "${CARGO_TARGET_DIR:-target}")/consul-template-$version
    export TRIBUNE_TEST_CONSUL_TEMPLATE=$prefix/consul-template
    [ -x "$TRIBUNE_TEST_CONSUL_TEMPLATE" ] || GOBIN=$prefix go install "github.com/hashicorp/consul-template@$version"
fi
