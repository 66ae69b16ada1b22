# shellcheck shell=bash
# Events in the life of hosts.

STATE_DIR=/var/lib/networkdb

# Stops the agent of a host, and disconnects the host: die HOST
die() {
    on "$1" networkdb down
    on_switch "ip link set p$1 down"
}

# Stops the agents of some hosts, and then starts them: restart_all HOST...
restart_all() {
    local host
    for host; do on "$host" networkdb down; done
    for host; do on "$host" networkdb up 3>&-; done
}

# Gives a host the state directory of another one: copy_state FROM TO
copy_state() {
    on "$1" tar -C /var/lib --exclude 'agent.log*' -c networkdb | on "$2" tar -C /var/lib -x
}

# Prints the id of a host's node: node_id HOST
node_id() {
    on "$1" grep node_id $STATE_DIR/node.json
}

# Succeeds if some hosts are well, and list only each other: are_members HOST...
are_members() {
    local host listed
    for host; do
        on "$host" networkdb status || return
        listed=$(on "$host" networkdb node ls | tail -n +2 | grep -v -e '^$') || return
        echo "$listed"
        [[ $(grep -c ' up ' <<<"$listed") == "$#" && $(wc -l <<<"$listed") == "$#" ]] || return
    done
}
