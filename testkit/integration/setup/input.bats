# Files, flags and requests as people and their editors write them, and those that are too large.

# bats file_tags=nightly

load ../lib/helpers

setup_file() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 2 >/dev/null
    init_cluster on 1
    on 1 networkdb network create app
}

teardown_file() {
    testkit hosts down "$HOSTS"
}

setup() {
    cd "$BATS_TEST_TMPDIR" || return
    umask 077
    openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -x509 -keyout tls.key -out tls.pem -subj /CN=node \
        -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE 2>/dev/null
}

# Writes standard input to a file as an editor would: save FILE ENCODING LINE_END
save() {
    python3 -c 'import sys
text = "\ufeff" + sys.stdin.read().replace("\n", sys.argv[3])
open(sys.argv[1], "wb").write(text.encode(sys.argv[2]))' "$@"
}

# Succeeds if a command is refused with a short text, in 1 GB of memory: refuses TEXT ARGUMENT...
refuses() {
    run on 2 prlimit --data=1000000000 timeout -s KILL 60 networkdb "${@:2}"
    echo "${output:0:300}"
    [[ $status == [123] && $output == *"$1"* && ${#output} -lt 2000 ]]
}

# Posts a file to the agent, and prints the answer and the status: post FILE PATH
post() {
    on 1 curl -s --unix-socket "$AGENT_SOCKET" -w ' %{http_code}' -H 'Content-Type: application/json' --data-binary "@$PWD/$1" "$AGENT/$2"
}

@test "files are read as Windows and old Macs save them" {
    local port=2100 form
    for form in $'utf-8 \r\n' $'utf-16-le \r\n' $'utf-16-be \r'; do
        local as=("${form% *}" "${form#* }")
        port=$((port + 1))
        networkdb keygen | save keys "${as[@]}"
        printf '# first\n0123456789abcdef\n' | save token "${as[@]}"
        save key "${as[@]}" <tls.key
        save cert "${as[@]}" <tls.pem
        save config "${as[@]}" <<EOF
{"key-file": "$PWD/keys", "diagnostic-token-file": "$PWD/token", "bind-port": 0, "network-diagnostic-port": $port,
 "diagnostic-tls-cert": "$PWD/cert", "diagnostic-tls-key": "$PWD/key", "drain-time": "1m30s", "data-path-hold": 20}
EOF
        on 2 networkdb agent --config "$PWD/config" --memory-max 1.5g >>log 2>&1 3>&- &
        eventually on 2 networkdb status --agent "127.0.0.1:$port" --token-file "$PWD/token" --cacert "$PWD/cert"
        shown=$(on 2 curl -s --cacert "$PWD/tls.pem" -H 'Authorization: Bearer 0123456789abcdef' "https://127.0.0.1:$port/config")
        [[ $shown == *'"memory-max": "1610612736"'*'"data-path-hold": 20,'*'"drain-time": 90,'* ]]
    done
}

@test "UTF-32, and UTF-16 without a mark, are refused with the cause" {
    local encoding cause='UTF-32, UTF-16 without a byte order mark'
    # Only the name UTF-32 makes iconv write a mark.
    for encoding in UTF-16LE UTF-16BE UTF-32 UTF-32LE UTF-32BE; do
        echo '{}' | iconv -f UTF-8 -t "$encoding" >config
        networkdb keygen | iconv -f UTF-8 -t "$encoding" >keys
        refuses "$cause" agent --config "$PWD/config"
        refuses "$cause" agent --key-file "$PWD/keys"
        refuses "$cause" status --token-file "$PWD/keys"
        refuses "$cause" join - <keys
    done
}

@test "a container gets the search domains of such a resolv.conf" {
    printf 'search one.example\nnameserver 192.0.2.53\n' | save resolv.conf utf-8 $'\r'
    on 1 unshare --mount sh -c "mount --bind '$PWD/resolv.conf' /etc/resolv.conf
        networkdb run --network app --name client -- cat /etc/resolv.conf" | grep -x 'search one.example'
}

@test "large and endless files are refused" {
    truncate -s 3G large
    local tls=(agent --network-diagnostic-port 0 --diagnostic-tls-cert) file
    for file in "$PWD/large" /dev/zero; do
        refuses 'larger than 1 MiB' agent --config "$file"
        refuses 'larger than 1 MiB' agent --key-file "$file"
        refuses 'larger than 1 MiB' "${tls[@]}" "$file" --diagnostic-tls-key "$PWD/tls.key"
        refuses 'larger than 1 MiB' "${tls[@]}" "$PWD/tls.pem" --diagnostic-tls-key "$file"
        refuses 'larger than 1 MiB' status --token-file "$file"
        refuses 'larger than 1 MiB' status --cacert "$file"
    done
    for file in node.json key; do
        mkdir "$file.d"
        ln large "$file.d/$file"
        refuses 'move the file away' agent --state-dir "$PWD/$file.d"
    done
}

@test "large requests are refused with a short answer" {
    python3 -c 'import json
json.dump({"name": "big", "labels": {str(n): "" for n in range(1000000)}}, open("labels", "w"))
json.dump({"x" * 200000: 1}, open("member", "w"))
json.dump({"x" * 15000000: 1}, open("huge", "w"))'
    [[ $(post labels v1/definitions/networks) == *'larger than 262144 bytes'*' 413' ]]
    [[ $(post huge v1/join) == *' 413' ]]
    for request in 'member v1/definitions/networks' 'huge v1/networks/n/tables/t/batch'; do
        answer=$(post "${request% *}" "${request#* }")
        [[ ${#answer} -lt 1000 && $answer == *'unknown field'*'expected'*' 422' ]]
    done
}

@test "the name of run has the limit of host names" {
    name=$(printf 'a%.0s' {1..64})
    [ "$(on 1 networkdb run --network app --name "$name" -- hostname)" = "$name" ]
    run -125 on 1 networkdb run --network app --name "${name}b" -- true
    [[ $output == *'host name, which has at most 64'* ]]
}

@test "a name cannot add a line to the log" {
    on 2 networkdb agent --bind-port 0 --join $'x\nforged\e[31m' >log 2>&1 3>&- &
    eventually grep -F 'member=x\u{a}forged\u{1b}[31m' log
    prints_no $'^forged|\e' cat log
}
