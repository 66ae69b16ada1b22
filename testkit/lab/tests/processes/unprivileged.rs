//! An agent without privileges has no data path. So neither it nor a command warns of a check that needs them.
//!
//! The agents lose their privileges here, so the tests can also fail for root.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use lab::e2e::process::{Process, Signal, binary, write_key_file};
use lab::skip;

use crate::demo::missing_namespaces;

/// Commands that check the host, or ask the agent to. `FILE` stands for a file with [`DEFINITIONS`].
const COMMANDS: &str = "\
network create app
network update app --isolated
service create --network app -p 8080:80 --scheduler near web
service update --publish-rm 8080 --publish-add 8081:80 web
apply FILE --dry-run
apply FILE
service ls
service inspect web
service rm web
ps
node ls
events
status
status --all";

const DEFINITIONS: &str = "\
networks: [{name: safe, encrypted: true, isolated: true}]
services: [{name: db, network: safe, publish: ['5432:5432']}]";

/// Script that gives a new network namespace an address, because an agent on loopback checks no firewall.
const WITH_ADDRESS: &str = "ip link set lo up; ip address add 192.0.2.1/32 dev lo; exec \"$@\"";

#[test]
fn ordinary_user_gets_no_warning() -> Result<()> {
    nothing_warns("unshare --map-user 1000 --map-group 1000")
}

#[test]
fn root_without_capabilities_gets_no_warning() -> Result<()> {
    nothing_warns("setpriv --bounding-set -all --inh-caps -all")
}

#[test]
fn root_of_a_user_namespace_on_the_hosts_network_gets_no_warning() -> Result<()> {
    nothing_warns("unshare --map-root-user")
}

/// Runs the commands with an agent that `wrapper` starts.
fn nothing_warns(wrapper: &str) -> Result<()> {
    if skip::if_missing(missing_namespaces())? || skip::unless_installed(&["ip"])? {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let [key, socket, file] = ["key", "socket", "file.yaml"].map(|it| dir.path().join(it));
    write_key_file(&key)?;
    fs::write(&file, DEFINITIONS)?;
    let mut agent = Command::new("unshare");
    agent.args(["--map-root-user", "--net", "sh", "-ec", WITH_ADDRESS, "sh"]);
    agent.args(wrapper.split(' ')).arg(binary()?);
    agent.args(["agent", "--bind-addr", "192.0.2.1"]);
    agent.arg("--key-file").arg(&key);
    agent.arg("--state-dir").arg(dir.path().join("state"));
    agent.arg("--diagnostic-socket").arg(&socket);
    let agent = Process::start_command(agent)?;
    agent.line("diagnostic socket ", 1)?;

    let mut warnings = Vec::new();
    for line in COMMANDS.lines() {
        let words = line.split(' ').map(|word| match word {
            "FILE" => file.as_os_str(),
            word => word.as_ref(),
        });
        let mut command = Command::new(binary()?);
        let output = command.args(words).arg("--agent").arg(&socket).output()?;
        let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(output.status.success(), "{line}: {printed}");
        let found = printed.lines().filter(|it| is_warning(it));
        warnings.extend(found.map(|it| format!("{line}: {it}")));
    }
    agent.signal(Signal::TERM)?;
    warnings.extend(agent.whole_log()?.into_iter().filter(|it| is_warning(it)));
    ensure!(warnings.is_empty(), "{warnings:#?}");
    Ok(())
}

fn is_warning(line: &str) -> bool {
    let words = ["warning:", "note:", "WARN", "ERROR", "not permitted"];
    words.iter().any(|word| line.contains(word))
}
