# install.sh follows redirects, but none from HTTPS to HTTP. Its only package manager is a script that installs nothing.

# bats file_tags=release

load ../lib/helpers

setup() {
    cd "$BATS_TEST_TMPDIR" || return
    mkdir bin files
    for name in networkdb_1.0+a_{amd64,arm64}.deb; do echo package >"files/$name"; done
    (cd files && sha256sum networkdb_* >SHA256SUMS)
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=127.0.0.1 -addext subjectAltName=IP:127.0.0.1 \
        -keyout key.pem -out cert.pem 2>/dev/null
    cat key.pem cert.pem >both.pem
    echo "ca_certificate = $PWD/cert.pem" >wgetrc
    for program in cat chmod cut grep id mktemp rm sed seq sha256sum tr uname wc; do ln -s "$(command -v $program)" bin; done
    for program in apt-get sudo; do echo '#!/bin/sh' | install /dev/stdin bin/$program; done
    python3 "$BATS_TEST_DIRNAME/redirects.py" files both.pem >requests 2>/dev/null 3>&- &
    server=$!
    # `read` fails until the line is complete.
    eventually read_ports
}

read_ports() {
    read -r http https <requests
}

teardown() {
    kill "$server"
}

# Runs the script: install_from URL
install_from() {
    env -i PATH="$PWD/bin" CURL_CA_BUNDLE=cert.pem WGETRC=wgetrc /bin/sh "$BATS_TEST_DIRNAME/../../../packaging/install.sh" "$1" deb
}

# Checks the redirects with a program: redirects_of PROGRAM
redirects_of() {
    ln -s "$(command -v "$1")" bin
    for path in '' /to/https /to/path/to/https /to/relative; do
        install_from "https://127.0.0.1:$https$path" | grep Installed
    done
    fails_with 'cannot get' install_from "https://127.0.0.1:$https/none"
    for path in /to/http /to/path/to/http; do
        fails_with 'which is not HTTPS' install_from "https://127.0.0.1:$https$path"
    done
    prints_no '^http ' cat requests
    fails_with 'which is not HTTPS' install_from "http://127.0.0.1:$http/to/https/to/http"
    install_from "http://127.0.0.1:$http/to/http/to/https" | grep Installed
}

# bats test_tags=push
@test "install.sh stays on HTTPS with curl" {
    redirects_of curl
}

# bats test_tags=push
@test "install.sh stays on HTTPS with wget" {
    redirects_of wget
}

@test "install.sh takes no deb for a 32-bit system with a 64-bit kernel" {
    rm bin/uname
    ln -s "$(command -v cp)" bin
    printf '#!/bin/sh\necho Linux aarch64\n' | install /dev/stdin bin/uname
    printf '#!/bin/sh\necho armhf\n' | install /dev/stdin bin/dpkg
    fails_with 'there is no deb for armhf' install_from files
    sed -i s/armhf/arm64/ bin/dpkg
    install_from files | grep 'Installed .*_arm64.deb'
}
