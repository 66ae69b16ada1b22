# A database agent as the manifest of the Kubernetes guide starts it, and the tools that its clients use.

# bats file_tags=release

load ../lib/helpers

GUIDES=$BATS_TEST_DIRNAME/../../../docs/guides
POD=10.77.0.2
TOKEN=0123456789abcdef0123456789abcdef
TABLE=/v1/networks/default/tables/config

setup() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 2 >/dev/null
    # The pod's user may be unable to enter the directories of the build and of bats.
    DIR=$(mktemp -d /tmp/pod.XXXXXX)
    cp "$(command -v networkdb)" "$DIR"
    networkdb keygen >"$DIR/key"
    echo -n "$TOKEN" >"$DIR/token"
    chown root:65532 "$DIR"/{key,token}
    chmod 440 "$DIR"/{key,token}
    chmod 755 "$DIR"
    : >"$DIR/hosts"
    echo 'hosts: files' >"$DIR/nsswitch"
}

teardown() {
    [ -n "${BATS_TEST_COMPLETED:-}" ] || tail -n 20 "$DIR"/*.log || true
    testkit hosts down "$HOSTS"
    rm -r "$DIR"
}

# Runs the agent on host 1 with the user and the arguments of the manifest. It looks up names in $DIR/hosts.
run_pod() {
    local arguments
    mapfile -t arguments < <(sed -n '/ args:/,/ env:/s/^ *- //p' "$GUIDES/kubernetes/networkdb.yaml" |
        sed "s|\$(POD_IP)|$POD|; s|/run/secrets/networkdb|$DIR|")
    # shellcheck disable=SC2016 # The inner shell expands it.
    on 1 unshare --mount sh -c 'mount --bind "$0/hosts" /etc/hosts && mount --bind "$0/nsswitch" /etc/nsswitch.conf && exec "$@"' "$DIR" \
        setpriv --reuid 65532 --regid 0 --groups 65532 env -i "$DIR/networkdb" "${arguments[@]}"
}

# Succeeds if the readiness probe gets a status: probe_gets STATUS
probe_gets() {
    [ "$(on 2 curl --silent --noproxy '*' --output /dev/null --write-out '%{http_code}' "$POD:2000/v1/ready")" = "$1" ]
}

start_pod() {
    run_pod >"$DIR/agent.log" 2>&1 3>&- &
    eventually probe_gets 503
    echo "$POD networkdb-gossip" >>"$DIR/hosts"
    eventually probe_gets 204
}

# Calls the API from host 2 through the name of the service: client ARGUMENT...
client() {
    on 2 curl --silent --show-error --fail-with-body --noproxy '*' --resolve "networkdb:2000:$POD" -H "Authorization: Bearer $TOKEN" "$@"
}

# Installs a Python package for this test, and saves the OpenAPI document: use_package NAME==VERSION
use_package() {
    python3 -m venv "$DIR/venv"
    "$DIR/venv/bin/pip" install --quiet "$1"
    PATH=$DIR/venv/bin:$PATH
    client http://networkdb:2000/v1/openapi.json >"$DIR/openapi.json"
}

# bats test_tags=push
@test "a pod becomes ready and serves clients with the token, and its OpenAPI document is valid" {
    start_pod
    client -X PUT --data blue "http://networkdb:2000$TABLE/entries/color?raw"
    [ "$(client "http://networkdb:2000$TABLE/entries/color?raw")" = blue ]
    fails_with 'a token is required' on 2 curl --silent --fail-with-body --noproxy '*' "$POD:2000$TABLE/entries/color"
    use_package openapi-spec-validator==0.9.0
    openapi-spec-validator "$DIR/openapi.json"
}

@test "a pod refuses a secret with the default mode of Kubernetes" {
    chmod 644 "$DIR/key"
    fails_with 'defaultMode: 0440' run_pod
}

@test "a generated client writes with a condition" {
    start_pod
    use_package openapi-python-client==0.29.1
    openapi-python-client generate --path "$DIR/openapi.json" --meta none --output-path "$DIR/generated" --fail-on-warning
    on 2 env -C "$DIR" no_proxy='*' "$DIR/venv/bin/python" - "http://$POD:2000" "$TOKEN" <<'PYTHON'
import sys

from generated import AuthenticatedClient
from generated.api.entries import put_entry
from generated.models import NewValue

client = AuthenticatedClient(sys.argv[1], token=sys.argv[2])


def put(value, **condition):
    return put_entry.sync_detailed("default", "config", "color", client=client, body=NewValue(value=value), **condition)


first = put("MQ==", if_none_match="*")
assert first.status_code == 201, first
assert put("Mg==", if_none_match="*").status_code == 412
assert put("Mg==", if_match=first.headers["etag"]).status_code == 200
assert put("Mw==", if_match=first.headers["etag"]).status_code == 412
PYTHON
}

@test "a watch works through nginx with only proxy_pass" {
    command -v nginx >/dev/null || lacks 'nginx is not installed'
    start_pod
    echo "pid $DIR/nginx.pid; events {} http { access_log off; server { listen 8080; location / { proxy_pass http://$POD:2000; } } }" >"$DIR/nginx.conf"
    on 2 nginx -e "$DIR/nginx.log" -c "$DIR/nginx.conf" 3>&-
    client --no-buffer "http://127.0.0.1:8080$TABLE/watch" >"$DIR/watch.log" 2>&1 3>&- &
    eventually grep -q 'event: synced' "$DIR/watch.log"
    client -X PUT --data blue "http://127.0.0.1:8080$TABLE/entries/color?raw"
    eventually grep -q 'event: create' "$DIR/watch.log"
}
