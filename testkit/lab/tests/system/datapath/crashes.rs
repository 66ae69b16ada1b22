//! SIGKILL at each system call by which an agent changes the kernel or its disk, while it creates or removes networks and endpoints.
//!
//! The next agent must find the state before the call or after it, and nothing else: the same links, namespaces, rules, addresses and
//! records. Runs every `STEP`th case, or each one if `TESTKIT_EVERY` is 1.

use std::fs;

use daemon::api::endpoints::{AttachedEndpoints, detach};
use daemon::api::networks::{NetworkDetails, NetworkList, NetworkRequest};
use lab::e2e::process::Process;
use libnetwork::Name;
use serde_json::json;

use super::*;

/// Distance between two cases, unless `TESTKIT_EVERY` sets it.
const STEP: usize = 11;

/// Limit on the calls of one kind by one thread. With more, the change was not interrupted for another reason.
const CALLS_MAX: usize = 400;

/// Kinds of system calls: messages to the kernel and replies, writes to the disk, and started programs or entered namespaces.
const KINDS: [&str; 3] = [
    "sendto,sendmsg",
    "pwrite64,fdatasync",
    "clone,clone3,vfork,setns",
];

type Step<'a> = Box<dyn Fn(&Overlay) -> Result<()> + 'a>;

/// A change and its reverse.
struct Change<'a> {
    name: &'a str,
    apply: Step<'a>,
    revert: Step<'a>,
}

impl Change<'_> {
    /// Applies or reverts the change, and kills the agent at the `nth` call of a kind. Returns false if it made fewer calls.
    fn interrupt(&self, bed: &mut Overlay, revert: bool, kind: &str, nth: usize) -> Result<bool> {
        let tracer = kill_at(bed, kind, nth)?;
        let step = if revert { &self.revert } else { &self.apply };
        let is_done = step(bed).is_ok();
        drop(tracer);
        if is_done && !has_ended(bed.agent(1)?.id()) {
            return Ok(false);
        }
        bed.end(1, Signal::KILL)?;
        bed.start(1)?;
        Ok(true)
    }
}

/// Returns what exists on the host, without the parts of names that are new each time.
fn state(bed: &Overlay, container: &Container) -> Result<String> {
    let on_host = |command: &[&str]| -> Result<String> {
        let mut run = bed.on(1)?;
        let output = run.args(command).output()?;
        ensure!(output.status.success(), "{command:?}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    };
    let links = on_host(&["ip", "-br", "link"])?;
    let names = links
        .lines()
        .filter_map(|line| line.split(['@', ' ']).next());
    let tables = on_host(&["nft", "list", "tables"])?;
    let inside = run_in(&container.path(), "ip -br addr show")?;
    let mut found: Vec<String> = names.chain(tables.lines()).map(without_ids).collect();
    found.extend(
        inside
            .lines()
            .map(|line| line.split('@').next().unwrap_or(line).to_owned()),
    );
    let mounts = on_host(&["cat", "/proc/self/mountinfo"])?;
    let dir = bed.namespaces(1).display().to_string();
    let namespaces = mounts.lines().filter(|mount| mount.contains(&dir)).count();
    found.push(format!("{namespaces} namespaces"));
    let networks = bed.call(1, &NetworkList::get())?.networks;
    found.extend(
        networks
            .iter()
            .map(|network| format!("network {}", network.name)),
    );
    let endpoints = bed.call(1, &AttachedEndpoints::get())?.endpoints;
    found.extend(
        endpoints
            .iter()
            .map(|endpoint| format!("endpoint {}", endpoint.name)),
    );
    let addresses = bed
        .get(1, "/v1/addresses")?
        .matches("\"endpoint\":")
        .count();
    found.push(format!("{addresses} addresses"));
    found.sort();
    Ok(found.join("\n"))
}

/// Replaces the hexadecimal id in the name of a port, a bridge or a table.
fn without_ids(name: &str) -> String {
    for start in ["nd", "br-", "pl", "table inet networkdb-br-"] {
        if let Some(id) = name.strip_prefix(start)
            && id.len() >= 8
            && id[..8].bytes().all(|byte| byte.is_ascii_hexdigit())
        {
            return format!("{start}ID");
        }
    }
    name.to_owned()
}

/// Waits until the state is one of the expected ones, and returns its position.
fn settle(bed: &Overlay, container: &Container, expected: &[&str], what: &str) -> Result<usize> {
    let mut found = (None, String::new());
    let settled = until(what, SOON, || {
        // A new agent does not answer at once.
        if let Ok(state) = state(bed, container) {
            found = (expected.iter().position(|it| **it == state), state);
        }
        Ok(found.0.is_some())
    });
    settled.with_context(|| {
        format!(
            "found:\n{}\nexpected one of:\n{}",
            found.1,
            expected.join("\nor:\n")
        )
    })?;
    found.0.context("a state")
}

/// Kills the agent at the `nth` call of a kind in one of its threads.
fn kill_at(bed: &Overlay, kind: &str, nth: usize) -> Result<Process> {
    let agent = bed.agent(1)?.id();
    let (pid, trace) = (agent.to_string(), format!("trace={kind}"));
    let inject = format!("inject={kind}:signal=KILL:when={nth}");
    let args = [
        "-f",
        "-o",
        "/dev/null",
        "-p",
        &pid,
        "-e",
        &trace,
        "-e",
        &inject,
    ];
    let tracer = Process::start_program("strace".as_ref(), &args)?;
    until("all threads to be traced", SOON, || {
        let mut threads = fs::read_dir(format!("/proc/{agent}/task"))?;
        Ok(threads.all(|thread| {
            let status = thread.and_then(|thread| fs::read_to_string(thread.path().join("status")));
            status.is_ok_and(|status| !status.contains("TracerPid:\t0\n"))
        }))
    })?;
    Ok(tracer)
}

fn name(text: &str) -> Result<Name> {
    Ok(text.to_owned().try_into()?)
}

#[test]
#[ignore = "takes minutes; a nightly step runs it"]
fn killed_agent_leaves_the_state_before_or_after_each_change() -> Result<()> {
    if skip::unless_installed(&["python3", "strace"])? {
        return Ok(());
    }
    let Some(mut bed) = up_with("crash", 1, 154, "{}", &[])? else {
        return Ok(());
    };
    let every = std::env::var("TESTKIT_EVERY");
    let every = every.ok().map_or(Ok(STEP), |every| every.parse())?;
    let new = |settings| -> Result<NetworkRequest> { Ok(serde_json::from_value(settings)?) };
    bed.call(1, &new(json!({"name": "app"}))?.create())?;
    let container = Container::new("app", 0, &[])?;
    let attach = |network: &'static str| Change {
        name: network,
        apply: Box::new(|bed| {
            let mut call = container.new_endpoint();
            call.ports = vec!["8080:80".parse()?];
            bed.call(1, &call.attach(network, &name("web")?)).map(drop)
        }),
        revert: Box::new(move |bed| bed.call(1, &detach(network, &name("web")?))),
    };
    let bridge = json!({"name": "local", "driver": "bridge"});
    let create = Change {
        name: "a bridge",
        apply: Box::new(|bed| bed.call(1, &new(bridge.clone())?.create()).map(drop)),
        revert: Box::new(|bed| bed.call(1, &NetworkDetails::remove("local"))),
    };
    let (_plugin, driver) = start_plugin(&bed)?;
    let plugged = json!({"name": "plugged", "driver": driver});
    bed.call(1, &new(plugged)?.create())?;
    // The first container creates the gateway network, which stays.
    let overlay = attach("app");
    (overlay.apply)(&bed)?;
    (overlay.revert)(&bed)?;
    let mut killed = 0;
    let changes = [create, overlay, attach("plugged"), attach("local")];
    for (number, change) in changes.iter().enumerate() {
        if change.name == "local" {
            bed.call(1, &new(bridge.clone())?.create())?;
        }
        let before = stable_state(&bed, &container)?;
        (change.apply)(&bed)?;
        let after = stable_state(&bed, &container)?;
        ensure!(before != after, "{} changes nothing", change.name);
        (change.revert)(&bed)?;
        let states = [&*before, &*after];
        for kind in KINDS {
            for is_applied in [false, true] {
                for nth in (1 + number..CALLS_MAX).step_by(every) {
                    let what = format!("{}, {kind} {nth}, applied: {is_applied}", change.name);
                    if settle(&bed, &container, &states, &what)? != usize::from(is_applied) {
                        let other = if is_applied {
                            &change.apply
                        } else {
                            &change.revert
                        };
                        other(&bed).context(what.clone())?;
                    }
                    if !change.interrupt(&mut bed, is_applied, kind, nth)? {
                        break;
                    }
                    killed += 1;
                }
            }
        }
        settle(&bed, &container, &states, change.name)?;
    }
    note(&format!("{killed} agents were killed"));
    ensure!(killed > 0, "no agent was killed");
    Ok(())
}

/// Starts a network plugin for Docker, and returns it with its name.
fn start_plugin(bed: &Overlay) -> Result<(Process, String)> {
    let name = format!("crash{}", std::process::id());
    let socket = format!("/run/docker/plugins/{name}.sock");
    let program = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../integration/tools/plugin.py"
    );
    let mut command = bed.on(1)?;
    command.args(["python3", program, &socket]);
    let plugin = Process::start_command(command)?;
    until("the plugin to listen", SOON, || {
        let found = bed.on(1)?.args(["test", "-S", &socket]).status()?;
        Ok(found.success())
    })?;
    Ok((plugin, name))
}

/// Returns the state when it no longer changes.
fn stable_state(bed: &Overlay, container: &Container) -> Result<String> {
    let mut last = String::new();
    until("the state to be stable", SOON, || {
        thread::sleep(Duration::from_millis(500));
        let found = state(bed, container)?;
        Ok(std::mem::replace(&mut last, found.clone()) == found)
    })?;
    Ok(last)
}

fn has_ended(process: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{process}/stat"));
    status.map_or(true, |status| {
        status.contains(") Z ") || status.contains(") X ")
    })
}
