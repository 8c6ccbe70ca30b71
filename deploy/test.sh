#!/usr/bin/env bash
# Usage, from the top of the repository: test.sh package DEB | compose | kubernetes CONTEXT IMAGE WALRUS_CLI
# Deploys Walrus for real, writes records, restarts it and reads them back. See docs/install.md.
set -euo pipefail
here=deploy
records=$(seq 100)

needs() { for tool; do command -v "$tool" > /dev/null || { echo "This test needs $tool." >&2; exit 1; }; done; }
expect_records() { diff <(echo "$records") <(sort -n); }
fails() { if "$@"; then echo "This should have failed: $*" >&2; exit 1; fi; }
eventually() { for _ in $(seq 60); do "$@" &> /dev/null && return; sleep 1; done; "$@"; }

# Installs, upgrades, removes and purges the package in a minimal Debian that runs systemd.
test_package() {
    needs lintian debootstrap systemd-nspawn
    # lintian takes a static PIE for a library, and --help replaces manual pages.
    lintian --fail-on error,warning --suppress-tags shared-library-lacks-prerequisites,no-manual-page "$1"
    root=$(mktemp -d -p /var/tmp) nspawn=
    trap '[ -z "$nspawn" ] || { kill $nspawn; wait; }; rm -rf --one-file-system "$root"' EXIT
    chmod 755 "$root"
    debootstrap --variant=minbase --include=systemd,dbus,kcat bookworm "$root" > /dev/null
    cp "$1" "$root/walrus.deb"
    systemd-nspawn --quiet --boot --register=no --keep-unit --private-network -D "$root" > /dev/null &
    nspawn=$!
    inside() { nsenter --all --target "$(pgrep -P $nspawn -x systemd)" "$@"; }
    eventually inside systemctl is-active multi-user.target

    inside dpkg --install /walrus.deb
    [ "$(inside systemctl is-active walrus)" = inactive ]
    inside systemd-analyze verify walrus.service
    inside systemd-analyze security --threshold=20 walrus.service | tail -n 1
    inside systemctl enable --now walrus
    inside kcat -P -b 127.0.0.1:9091 -t test <<< "$records"
    eventually inside journalctl --unit walrus --grep 'backend="io_uring"'

    # Another user is served only as a member of the group.
    inside useradd guest
    fails inside runuser --user guest -- walrus-cli state test
    eventually inside journalctl --unit walrus --grep 'usermod -aG'
    inside usermod -aG walrus guest
    inside runuser --user guest -- walrus-cli state test

    # An upgrade keeps the process and the edited configuration.
    pid=$(inside systemctl show --property MainPID walrus)
    echo 'rack = "edited"' >> "$root/etc/walrus/walrus.toml"
    inside dpkg --install /walrus.deb
    [ "$(inside systemctl show --property MainPID walrus)" = "$pid" ]
    grep -q edited "$root/etc/walrus/walrus.toml"

    # Removal stops the service, and the records survive a purge.
    inside dpkg --remove walrus
    [ "$(inside systemctl is-active walrus)" = inactive ]
    inside dpkg --purge walrus
    [ ! -e "$root/etc/walrus" ]
    inside dpkg --install /walrus.deb
    inside systemctl start walrus
    inside kcat -C -b 127.0.0.1:9091 -t test -e -q | expect_records
}

# Writes from the host, replaces all containers, and reads from a container and through each published port.
test_compose() {
    needs docker kcat
    compose() { docker compose --project-name walrus-test --file $here/compose.yaml "$@"; }
    login=$(mktemp -d)
    trap 'rm -r "$login"; compose down --volumes' EXIT
    compose up --build --wait
    fails docker run --rm walrus
    fails kcat -L -b localhost:9091
    for file in ca.pem admin.password; do compose cp "node1:/etc/walrus/security/$file" "$login"; done
    secure=(-X security.protocol=SASL_SSL -X "ssl.ca.location=$login/ca.pem" -X sasl.mechanism=PLAIN
        -X sasl.username=admin -X "sasl.password=$(< "$login/admin.password")")
    compose exec --no-TTY node1 walrus-cli topic create test
    kcat "${secure[@]}" -P -b localhost:9091 -t test <<< "$records"
    compose down
    compose up --wait
    compose run --rm --no-TTY --entrypoint walrus-cli node1 --addr node2:9091 consume test | expect_records
    for port in 9091 9092 9093; do kcat "${secure[@]}" -C -b localhost:$port -t test -e -q | expect_records; done
}

# Runs the StatefulSet at the `restricted` Pod Security level, rolls it, and then replaces all pods at once.
test_kubernetes() {
    needs kubectl
    context=$1 certs=$(mktemp -d)
    kube() { kubectl --context "$context" --namespace walrus-test "$@"; }
    cli() { kube exec -i walrus-1 -- walrus-cli --addr walrus:9091 "$@"; }
    kube create namespace walrus-test
    trap 'rm -r "$certs"; kube delete namespace walrus-test' EXIT
    kube label namespace walrus-test pod-security.kubernetes.io/{enforce,warn}=restricted
    "$3" cert ca --dir "$certs"
    "$3" cert node pods --dir "$certs" --host 'walrus,*.walrus.walrus-test.svc'
    kube create secret generic walrus-security --from-file "$certs/nodes/pods"
    # No machine has the label `none`, so the pods may share one machine.
    sed -e "s|image: .*|image: $2|" -e 's|topologyKey: .*|topologyKey: none|' $here/kubernetes.yaml |
        kube apply --validate=strict --warnings-as-errors --filename -
    kube rollout status --timeout 5m statefulset/walrus
    cli topic create test
    cli produce test <<< "$records"
    kube rollout restart statefulset/walrus
    kube rollout status --timeout 5m statefulset/walrus
    kube delete pods --all
    eventually cli cluster status
    cli consume test < /dev/null | expect_records
}

"test_${1:?usage: test.sh package DEB | compose | kubernetes CONTEXT IMAGE WALRUS_CLI}" "${@:2}"
echo "PASSED: $1"
