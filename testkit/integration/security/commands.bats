# No image configures the cluster, and no command weakens it silently, as docs/reference/access.md promises.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/engine
load ../lib/field
load mixed-hosts

@test "the labels of an image have no effect on a host that has inherited the setting, and are a note otherwise" {
    image | at 2 docker import --change 'LABEL networkdb.service=shop networkdb.publish=8443:80' - eager
    image | at 2 docker import --change 'LABEL com.docker.swarm.service.name=shop com.docker.swarm.task.id=1' - task
    at 2 docker run -d --name eager --network app eager httpd -f
    at 2 docker run -d --name task --network app task httpd -f
    at 2 docker run -d --name own --network app --label networkdb.service=own --label networkdb.publish= eager httpd -f
    eventually has_finding 'image-labels-ignored: image eager; "networkdb.publish=8443:80 networkdb.service=shop"' at 2
    eventually has_finding 'image-labels-ignored: image task' at 2
    eventually gives 'NAME own' eval 'at 1 networkdb service ls | cut -d " " -f 1 | xargs'
    fails_with refused on 3 curl -sS -v 10.77.0.2:8443
    at 2 docker rm -f task
    at 2 networkdb up --image-labels 3>&-
    eventually is_good_with 'image-labels-applied: eager; eager; "networkdb.publish=8443:80' at 2
    eventually on 3 curl -sS 10.77.0.2:8443
    at 2 networkdb up --image-labels=false 3>&-
    eventually fails_with refused on 3 curl -sS -v 10.77.0.2:8443
}

# bats test_tags=push
@test "a command that closes a port names the hosts that have not confirmed" {
    at 1 networkdb service create --network app --publish 8080:80 --publish 8081:80 --publish 8082:80 --publish 8083:80 db
    eventually on 3 sh -c 'nft list map inet networkdb-ingress ports4 | grep 8083'
    prints_no warning at 1 sh -c 'networkdb service update --publish-rm 8080 db 2>&1'
    prints_no 8080 on 3 nft list map inet networkdb-ingress ports4
    on 3 networkdb down
    gives '*8081:80* may still be open on host3*' at 1 sh -c 'networkdb service update --publish-add 127.0.0.1:8081:80 db 2>&1'
    gives '*8082:80* may still be open on host3*' at 1 sh -c 'networkdb export | sed s/8082/8084/ | networkdb apply - 2>&1'
    gives '*8083:80* may still be open on host3*' at 1 sh -c 'networkdb service rm db 2>&1'
    as_host3 'networkdb up' 3>&-
}

@test "a rotation that fails on a full disk is reported until one has finished" {
    # No file can be created where a directory is in its way.
    on 3 mkdir -p /var/lib/networkdb/gossip.new/full
    fails_with 'not finished' at 1 networkdb key rotate
    at 2 sh -c 'networkdb down; networkdb up' 3>&-
    for host in 'at 1' 'at 2' 'on 3'; do
        # shellcheck disable=SC2086 # It has two words.
        eventually has_finding rotation-unfinished $host
    done
    on 3 rm -r /var/lib/networkdb/gossip.new
    at 1 networkdb key rotate
    eventually at 1 networkdb status --all
}

@test "commands pass all their flags to sudo, and print them if it is missing" {
    at 1 sh -ec "mkdir /run/bin; cp $(command -v networkdb) /run/bin; printf '#!/bin/sh\necho sudo \"\$@\"' >/run/bin/sudo; chmod 755 /run/bin/*"
    as_account=(at 1 setpriv --reuid 65534 env PATH=/run/bin networkdb)
    gives 'sudo -- /run/bin/networkdb up --encrypted --diagnostic-changes socket' "${as_account[@]}" up --encrypted --diagnostic-changes socket
    gives 'sudo -- /run/bin/networkdb network create app' "${as_account[@]}" network create app
    gives 'sudo -- /run/bin/networkdb apply -' "${as_account[@]}" apply /dev/fd/0 </dev/null
    gives 'sudo -- /run/bin/networkdb status' "${as_account[@]}" status
    # sudo would log the value.
    gives 'sudo -- /run/bin/networkdb table put --output=json -- a t k -' "${as_account[@]}" table put a t k json -o json
    at 1 rm /run/bin/sudo
    fails_with 'sudo /run/bin/networkdb add --encrypted host2' "${as_account[@]}" add --encrypted host2
}

@test "add runs ssh as the user who has called sudo" {
    at 1 sh -ec "mkdir -p /run/bin; printf '#!/bin/sh\necho refused \$(id -u) >&2; exit 255' >/run/bin/ssh; chmod 755 /run/bin/ssh"
    fails_with 'refused 65534' at 1 env SUDO_UID=65534 PATH="/run/bin:$PATH" networkdb add 10.77.0.3
}

@test "metrics have no control characters" {
    at 1 curl -sS --unix-socket "$AGENT_SOCKET" 'localhost/joinnetwork?nid=red%1B%5B31m%07%C2%9B'
    gives '*red\\\\u{1b}*' at 1 curl -sS --unix-socket "$AGENT_SOCKET" localhost/metrics
    prints_no '[[:cntrl:]]' at 1 curl -sS --unix-socket "$AGENT_SOCKET" localhost/metrics
    at 1 curl -sS --unix-socket "$AGENT_SOCKET" 'localhost/leavenetwork?nid=red%1B%5B31m%07%C2%9B'
}
