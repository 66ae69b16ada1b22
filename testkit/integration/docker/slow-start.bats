# A start of Docker that takes longer than the agent waits for anything else.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/engine
load ../lib/stack

setup_file() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 1 >/dev/null
    # Docker connects a container before `create`, or from version 28 on before `start`.
    for step in create start; do
        cat >"$BATS_FILE_TMPDIR/$step" <<END
#!/bin/sh
case " \$* " in *" $step "*)
    touch "\$0.waits"
    until [ -e $BATS_FILE_TMPDIR/go ]; do sleep 0.2; done
esac
exec runc "\$@"
END
        chmod 755 "$BATS_FILE_TMPDIR/$step"
    done
    start_engine 1 --add-runtime "create=$BATS_FILE_TMPDIR/create" --add-runtime "start=$BATS_FILE_TMPDIR/start"
    init_cluster at 1
    at 1 networkdb network create app
    eventually has_networks 1 app
}

teardown_file() {
    touch "$BATS_FILE_TMPDIR/go"
    stop_engines 1
    testkit hosts down "$HOSTS"
}

@test "a slow start has its network, also if the agent restarts meanwhile" {
    local step starts=()
    launch 1 client app
    for step in create start; do
        launch 1 $step app --runtime $step 3>&- &
        starts+=($!)
        eventually test -e "$BATS_FILE_TMPDIR/$step.waits"
    done
    throughout 70 prints_no 'endpoint is removed' at 1 cat /var/lib/networkdb/agent.log
    at 1 sh -c 'networkdb down && networkdb up' 3>&-
    throughout 15 prints_no 'endpoint is removed' at 1 cat /var/lib/networkdb/agent.log
    touch "$BATS_FILE_TMPDIR/go"
    for step in "${starts[@]}"; do wait "$step"; done
    for step in create start; do
        eventually answers 1 client $step
        eventually answers 1 $step client
    done
    eventually at 1 networkdb status
}
