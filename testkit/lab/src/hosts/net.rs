//! Namespaces, links and addresses.
//!
//! The namespace of the switch contains the bridge `br0`. Its port `pN` is connected to `eth0` of host N.

use std::fs::{self, File};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::OWN;
use crate::e2e::process::{SOON, until};

/// Directory of named namespaces (`ip netns`).
const NAMED: &str = "/run/netns";

/// Directory of files that `ip netns exec NAME` mounts over `/etc`.
const ETC: &str = "/etc/netns";

/// Directory of the files that programs on a host keep outside `/etc`.
const FILES: &str = "/run/testkit";

/// Runs the arguments after the first one with the host's own directories. The first one is the directory with its files.
const OWN_DIRS: &str = r#"for dir in /run/networkdb /var/lib/networkdb; do
    mkdir -p "$0$dir" $dir
    mount --bind "$0$dir" $dir
done
exec "$@""#;

/// Returns the name of a host's namespace.
pub(super) fn namespace(group: &str, host: usize) -> String {
    format!("tk-{group}-{host}")
}

/// Returns the file of the switch's namespace.
pub(super) fn switch(group: &str) -> PathBuf {
    path(&format!("tk-{group}-sw"))
}

/// Returns the file of a namespace.
pub(super) fn path(namespace: &str) -> PathBuf {
    Path::new(NAMED).join(namespace)
}

/// Returns the address of a host.
#[must_use]
pub fn address(subnet: u8, host: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, subnet, last_byte(host))
}

/// Returns the IPv6 address of a host.
pub(super) fn address_v6(subnet: u8, host: usize) -> Ipv6Addr {
    let [subnet, host] = [subnet, last_byte(host)].map(u16::from);
    Ipv6Addr::new(0xfd77, 0, 0, subnet, 0, 0, 0, host)
}

/// Returns the last byte of a host's addresses. The first one is reserved for a gateway.
fn last_byte(host: usize) -> u8 {
    u8::try_from(host + 1).expect("hosts are at most HOSTS_MAX")
}

/// Returns the numbers of the existing hosts of a group.
pub(super) fn members(group: &str) -> Result<Vec<usize>> {
    ensure!(switch(group).exists(), "no hosts named {group} exist");
    let prefix = format!("tk-{group}-");
    let mut hosts = Vec::new();
    for file in fs::read_dir(NAMED)? {
        let name = file?.file_name().to_string_lossy().into_owned();
        let number = name.strip_prefix(&prefix);
        hosts.extend(number.and_then(|number| number.parse::<usize>().ok()));
    }
    hosts.sort_unstable();
    Ok(hosts)
}

/// Creates hosts that stay until [`remove`], or nothing on failure.
pub fn create(group: &str, count: usize, subnet: u8) -> Result<()> {
    super::check_root()?;
    // Fails if the name is in use.
    run_in(Path::new(OWN), &format!("ip netns add tk-{group}-sw"))?;
    let built = build(group, count, subnet);
    if built.is_err() {
        remove(group)?;
    }
    built
}

fn build(group: &str, count: usize, subnet: u8) -> Result<()> {
    let switch = switch(group);
    // The bridge must neither send packets of its own nor pass those of the hosts to iptables.
    run_in(
        &switch,
        "ip link set lo up
        echo 1 >/proc/sys/net/ipv6/conf/default/disable_ipv6
        for file in /proc/sys/net/bridge/bridge-nf-call-*; do [ ! -e $file ] || echo 0 >$file; done
        ip link add br0 type bridge stp_state 0 forward_delay 0 mcast_snooping 0
        ip link set br0 up",
    )?;
    let mut names = "127.0.0.1 localhost\n::1 localhost ip6-localhost\n".to_owned();
    for host in 1..=count {
        let (v4, v6) = (address(subnet, host), address_v6(subnet, host));
        names += &format!("{v4} host{host}\n{v6} host{host}.v6\n");
    }
    for host in 1..=count {
        let (v4, v6) = (address(subnet, host), address_v6(subnet, host));
        let (name, mac) = (
            namespace(group, host),
            format!("{subnet:02x}:{:02x}", last_byte(host)),
        );
        let link = format!(
            "ip netns add {name}
            ip link add p{host} netns tk-{group}-sw address 02:77:53:57:{mac} \
            type veth peer name eth0 netns {name} address 02:77:00:00:{mac}"
        );
        run_in(Path::new(OWN), &link)?;
        run_in(&switch, &format!("ip link set p{host} master br0 up"))?;
        // No gateway exists, but some programs look for the interface of the default route. With offloads, a relay
        // would see frames without checksums and frames larger than the MTU.
        let addresses = format!(
            "ip link set lo up
            ip addr add {v4}/24 dev eth0
            ip addr add {v6}/64 dev eth0 nodad
            ip link set eth0 up
            ip route add default dev eth0
            ethtool -K eth0 tx off tso off gso off"
        );
        run_in(&path(&name), &addresses)?;
        let etc = Path::new(ETC).join(name);
        fs::create_dir_all(&etc)?;
        fs::write(etc.join("hosts"), &names)?;
        // Without a name server, names that are not in the hosts file fail at once.
        fs::write(etc.join("resolv.conf"), "options attempts:1 timeout:1\n")?;
    }
    wait_for_ports(group)
}

/// Waits until each host has a bridge port in the forwarding state. The kernel changes the state some time after both
/// ends of a link are up (linkwatch), and drops frames until then.
pub(super) fn wait_for_ports(group: &str) -> Result<()> {
    let count = members(group)?.len();
    until("ports of the bridge to forward", SOON, || {
        let ports = run_in(&switch(group), "bridge link")?;
        Ok(ports.matches("state forwarding").count() == count)
    })
    .map(drop)
}

/// Kills all processes on the hosts of a group, and removes the hosts.
pub fn remove(group: &str) -> Result<()> {
    let hosts = members(group)?;
    let mut names: Vec<String> = hosts.iter().map(|host| namespace(group, *host)).collect();
    names.push(format!("tk-{group}-sw"));
    // The hosts that still run react to the end of the others, which slows each pass.
    let limit = SOON + Duration::from_secs(hosts.len() as u64);
    until("processes of the hosts to exit", limit, || {
        Ok(signal(&names, Signal::KILL)? == 0)
    })?;
    for name in names {
        run_in(
            Path::new(OWN),
            &format!("ip netns delete {name}; rm -rf {ETC}/{name} {FILES}/{name}"),
        )?;
    }
    Ok(())
}

/// Signals all processes in namespaces, and returns their number.
pub(super) fn signal(namespaces: &[String], signal: Signal) -> Result<usize> {
    let mut count = 0;
    for name in namespaces {
        for pid in run_in(Path::new(OWN), &format!("ip netns pids {name}"))?.lines() {
            let pid = Pid::from_raw(pid.parse()?).context("a process id")?;
            // Fails only if the process has exited.
            count += usize::from(kill_process(pid, signal).is_ok());
        }
    }
    Ok(count)
}

/// Returns a command that runs its arguments on a host. The host has its own `/run/networkdb` and `/var/lib/networkdb`.
pub fn command(group: &str, host: usize) -> Result<Command> {
    let name = namespace(group, host);
    ensure!(path(&name).exists(), "{group} has no host {host}");
    let mut command = Command::new("ip");
    command.args(["netns", "exec", &name, "sh", "-ec", OWN_DIRS]);
    command.arg(Path::new(FILES).join(name));
    Ok(command)
}

/// Runs a shell script in the network namespace of a file, and returns its output. It ends at the first error.
pub fn run_in(namespace: &Path, script: &str) -> Result<String> {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", namespace.display()));
    let output = command.args(["sh", "-ec", script]).output()?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{script}: {}", error.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs a function on a new thread in the network namespace of a file. Sockets that it opens and processes that it
/// starts stay there.
pub fn enter_file<T: Send>(path: &Path, work: impl FnOnce() -> T + Send) -> Result<T> {
    let file = File::open(path).with_context(|| format!("open {}", path.display()))?;
    #[expect(clippy::disallowed_methods, reason = "the thread ends right after")]
    let inside = || {
        move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))?;
        Ok(work())
    };
    let result = thread::scope(|scope| scope.spawn(inside).join());
    result.map_err(|_| anyhow!("the thread in {} panicked", path.display()))?
}
