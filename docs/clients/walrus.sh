#!/usr/bin/env bash
# bash walrus.sh [host:port]; needs nothing but bash and coreutils
set -euo pipefail
addr=${1:-127.0.0.1:9091}
host=${addr%:*}
exec 3<>"/dev/tcp/${host//[\[\]]/}/${addr##*:}"
body=$(mktemp)
trap 'rm -f "$body"' EXIT

call() { # sends stdin as a request and prints the reply; binary-safe
  cat >"$body"
  local n; n=$(wc -c <"$body")
  printf "$(printf '\\x%02x' $((n & 255)) $((n >> 8 & 255)) $((n >> 16 & 255)) $((n >> 24)))" >&3
  cat "$body" >&3
  n=$(head -c 4 <&3 | od -An -tu4 --endian=little | tr -d ' ')
  head -c "${n:-1}" <&3 >"$body"
  [ "$(wc -c <"$body")" = "$n" ] || { echo "the broker has closed the connection" >&2; return 1; }
  cat "$body"
}

printf 'REGISTER logs' | call; echo
printf 'PUT logs hello world' | call; echo
printf 'GET logs' | call; echo
