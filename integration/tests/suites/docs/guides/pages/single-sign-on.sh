# shellcheck shell=bash
# The hidden steps and the assertions for the guide "single-sign-on". See fixtures/page.rs.

# Runs the provider on admin, with a CA that the servers of the primary trust like a public one.
fixture() {
    local host
    [ -L "$LAB/oidc-provider" ] || { echo "this guide needs the provider that .ci/suite docs installs" >&2; return 1; }
    for host in admin server1 server2 server3; do
        ssh "$host" sudo tee -a /etc/hosts <<<"10.0.0.10 login.example.com"
    done
    sudo systemd-run --unit=provider "$LAB/oidc-provider/run" "$HOME" https://login.example.com \
        http://localhost:8550/oidc/callback
    eventually curl --silent --fail --output /dev/null --cacert ~/provider-ca.pem \
        https://login.example.com/.well-known/openid-configuration
    for host in server1 server2 server3; do
        ssh "$host" sudo tee -a /etc/ssl/certs/ca-certificates.crt <~/provider-ca.pem >/dev/null
    done
}

ca_is_handed_out() {
    scp admin:tribune/dc1-ca.pem .
}

# Acts as the browser on another device: requests a page of the provider, and follows its redirects.
browse() {
    curl --silent --show-error --fail --location --cookie ~/cookies --cookie-jar ~/cookies \
        --cacert "$LAB/home/admin/provider-ca.pem" --resolve login.example.com:443:10.0.0.10 "$@"
}

# first_value PREFIX: prints what stands between PREFIX and the next double quote in standard input.
first_value() {
    grep --only-matching --perl-regexp "$1"'\K[^"]+' | sed -n 1p
}

user_confirms_the_code() {
    local log=$LAB/logs.d/laptop-login device=https://login.example.com/device code page
    eventually grep --quiet "$device" "$log"
    code=$(first_value 'user_code=' <"$log")
    page=$(browse "$device")
    page=$(browse --data "xsrf=$(first_value 'name="xsrf" value="' <<<"$page")&user_code=$code&confirm=yes" "$device")
    page=$(browse --data 'prompt=login&login=user1&password=any' "$(first_value 'action="' <<<"$page")")
    browse --data prompt=consent "$(first_value 'action="' <<<"$page")" | grep Success
    eventually grep --quiet '^Agent: ' "$log"
    cat "$log"
    grep --quiet '^Logged in as: *user1@example.com$' "$log"
    grep --quiet '^Roles: *platform$' "$log"
}

no_site_accepts_the_tokens() {
    local login ci batch host secret
    login=$(jq -er .secret ~/.local/state/tribune/login.json)
    ci=$(cat ci.token)
    batch=$(grep --only-matching --perl-regexp '^SecretID: *\K.*' batch.txt)
    for host in server1 server4 server7; do
        for secret in "$login" "$ci" "$batch"; do
            (ssh "$host" tribune catalog nodes "-token=$secret" 2>&1 || true) | grep 'ACL not found'
        done
    done
}
