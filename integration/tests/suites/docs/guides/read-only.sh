#!/bin/bash
# Stands in for consul, ssh and tribune in assertions, and runs only the commands that change nothing.
# `acl bootstrap` is among them for asserting that it is refused.
reads='(acl bootstrap|acl token list|catalog|keyring -list|kv export|kv get|members|operator raft list-peers|status)'
allowed="^(ssh [a-z0-9]+ (sudo )?)?(cat|cmp|dig|grep|systemctl show|(consul|tribune) $reads)( [[:alnum:] +./:=@_-]*)?$"
if ! [[ "${0##*/} $*" =~ $allowed ]]; then
    echo "not allowed in an assertion: ${0##*/} $*" >&2
    exit 126
fi
PATH=/usr/sbin:/usr/bin exec "${0##*/}" "$@"
