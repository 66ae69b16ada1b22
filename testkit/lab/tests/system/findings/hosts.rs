//! Faults of hosts and agents.

use std::fs;
use std::process::Command;

use diagnostic::api::{Members, StateName};
use lab::e2e::process::write_key_file;
use overlay_sync::model::record::ENDPOINT_TABLE;

use super::*;

const OTHERS: &[usize] = &[1, 3];
const ALL: &[usize] = &[1, 2, 3];

/// Sets the wall clock of a program five minutes ahead.
const CLOCK: &str = r#"
    #define _GNU_SOURCE
    #include <dlfcn.h>
    #include <time.h>
    int clock_gettime(clockid_t id, struct timespec *time) {
        int (*real)(clockid_t, struct timespec *) = dlsym(RTLD_NEXT, "clock_gettime");
        int result = real(id, time);
        if (id == CLOCK_REALTIME) time->tv_sec += 300;
        return result;
    }"#;

/// Starts the agent of host 2 again, with the normal settings.
fn restart(lab: &mut Lab) -> Result<()> {
    lab.restart(2, &[])
}

/// Starts the agent of host 2 with a gossip key, which the others do not have.
fn restart_with_key(lab: &mut Lab) -> Result<()> {
    let keys = lab.bed.state_dir(2).with_extension("keys");
    write_key_file(&keys)?;
    lab.restart(2, &["--key-file", &keys.to_string_lossy()])
}

/// Starts the agent of host 2 with a wrong clock.
fn restart_with_clock(lab: &mut Lab) -> Result<()> {
    let source = lab.bed.state_dir(2).with_extension("c");
    let library = source.with_extension("so");
    fs::write(&source, CLOCK)?;
    let mut compiler = Command::new("cc");
    compiler
        .args(["-shared", "-fPIC", "-o"])
        .arg(&library)
        .arg(&source);
    ensure!(compiler.status()?.success(), "cc fails");
    lab.bed.end(2, Signal::KILL)?;
    let mut command = lab.bed.agent_command(2, &[])?;
    command.env("LD_PRELOAD", &library);
    lab.bed.start_command(2, command)
}

/// Starts the agent of host 2 without the program `nft`, while a service exists.
fn restart_without_nft(lab: &mut Lab) -> Result<()> {
    let mut record = lab::overlay::endpoint_record("web.1", [10, 0, 1, 11].into());
    record.service_id = "web".to_owned();
    record.service_name = "web".to_owned();
    record.virtual_ip = Some([10, 0, 1, 100].into());
    lab.bed
        .create_entry(1, ("ov1", ENDPOINT_TABLE), "web-1", &record.encode())?;
    lab.run(2, "mount --bind /dev/null $(command -v nft)")?;
    restart(lab)
}

fn restart_with_nft(lab: &mut Lab) -> Result<()> {
    lab.delete(1, ("ov1", ENDPOINT_TABLE), "web-1")?;
    // The shell does not find it, because it cannot be executed.
    lab.run(2, "umount $(grep -o '/[^ ]*/nft' /proc/self/mounts)")?;
    restart(lab)
}

/// Gives host 2 a small disk for its state, and fills it.
fn fill_disk(lab: &mut Lab) -> Result<()> {
    lab.bed.end(2, Signal::KILL)?;
    let dir = lab.bed.state_dir(2);
    let dir = dir.display();
    // The state is copied to the new disk.
    let copy = format!(
        "cp -r {dir} {dir}.copy; mount -t tmpfs -o size=16m tmpfs {dir}; cp -r {dir}.copy/. {dir}"
    );
    lab.run(2, &copy)?;
    lab.bed.start(2)?;
    lab.bed.wait_synced(2, "ov1")?;
    lab.run(2, &format!("cat /dev/zero >{dir}/filler || true"))?;
    // The file of the state has some free pages, so this needs more.
    lab.request(2, "/joinnetwork?nid=other")?;
    let value = "x".repeat(4_000);
    (0..50).try_for_each(|key| {
        let entry = format!("nid=other&tname=t&key={key}&value={value}");
        lab.request(2, &format!("/createentry?{entry}"))
    })
}

fn free_disk(lab: &mut Lab) -> Result<()> {
    let dir = lab.bed.state_dir(2);
    lab.run(2, &format!("rm {}/filler", dir.display()))?;
    lab.request(2, "/leavenetwork?nid=other")
}

fn is_alive(lab: &Lab) -> Result<bool> {
    let members = lab.bed.call(1, &Members::get())?.members;
    let mut members = members.iter();
    Ok(members.any(|it| it.id.as_str() == "n2" && it.state == StateName::Alive))
}

/// Stops the agent of host 2 again and again, until the others declare it down.
fn stall(lab: &mut Lab) -> Result<()> {
    for _ in 0..3 {
        lab.bed.agent(2)?.signal(Signal::STOP)?;
        until("the host to be declared down", SOON, || Ok(!is_alive(lab)?))?;
        until("the host to be down", SOON, || {
            let members = lab.bed.call(1, &Members::get())?.members;
            Ok(members.iter().any(|it| it.state == StateName::Down))
        })?;
        lab.bed.agent(2)?.signal(Signal::CONT)?;
        until("the host to return", SOON, || is_alive(lab))?;
    }
    Ok(())
}

const FAULTS: &[Fault] = &[
    Fault {
        name: "agent killed",
        make: |lab| lab.bed.end(2, Signal::KILL),
        expected: &[(
            OTHERS,
            Kind::Down,
            "its host refuses connections to NetworkDB",
        )],
        mend: |lab| lab.bed.start(2),
    },
    Fault {
        name: "agent hangs",
        make: |lab| lab.bed.agent(2)?.signal(Signal::STOP),
        expected: &[(OTHERS, Kind::Down, "its agent hangs")],
        mend: |lab| lab.bed.agent(2)?.signal(Signal::CONT),
    },
    Fault {
        name: "gossip key on one host only",
        make: restart_with_key,
        expected: &[
            (&[1], Kind::Refused, "has gossip keys and this one has none"),
            (&[2], Kind::Refused, "has no gossip keys, but this one does"),
        ],
        mend: restart,
    },
    Fault {
        name: "another cluster name",
        make: |lab| lab.restart(2, &["--cluster", "other"]),
        expected: &[(&[1, 2], Kind::Refused, "belongs to another cluster")],
        mend: restart,
    },
    Fault {
        name: "wrong clock",
        make: restart_with_clock,
        expected: &[
            (
                &[2],
                Kind::Clock,
                "the clock of this host is 300 s ahead of",
            ),
            (OTHERS, Kind::Clock, r#"the clock of "n2" is"#),
        ],
        mend: restart,
    },
    Fault {
        name: "nft missing",
        make: restart_without_nft,
        expected: &[(
            &[2],
            Kind::Balancer,
            "services are not balanced on this host",
        )],
        mend: restart_with_nft,
    },
    Fault {
        name: "disk full",
        make: fill_disk,
        expected: &[(&[2], Kind::Disk, "No space left on device")],
        mend: free_disk,
    },
    Fault {
        name: "host stalls again and again",
        make: stall,
        expected: &[(ALL, Kind::Flapping, "was declared down")],
        mend: |_| Ok(()),
    },
];

#[test]
#[ignore = "takes minutes; a nightly step runs it"]
fn faults_of_hosts_are_named() -> Result<()> {
    if lab::skip::unless_installed(&["cc"])? {
        return Ok(());
    }
    let Some(mut lab) = Lab::up("hosts", 132)? else {
        return Ok(());
    };
    lab.check(FAULTS)
}
