//! An encrypted network beside its rivals: with the kernel's WireGuard in a virtual machine, and with `wireguard-go` on this one.
//!
//! Hosts 1 to 3 are a cluster, and so have the rules for relays. The ways lead from host 1 to host 2, except for one between the
//! hosts 4 and 5, which have no rules. They take turns with equal work, and each ratio is the median of those of the rounds.
//! With the kernel's WireGuard, further rounds follow with the fast path.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{env, fs, thread};

use anyhow::{Context as _, Result, ensure};
use lab::e2e::process::{SOON, binary, now, testkit_binary, until};
use lab::hosts::{Hosts, enter_file, run_in};
use lab::overlay::Container;
use lab::skip;
use lab::vm::{self, Outcome, Vm};
use overlay_sync::fast_path::FastPathReport;
use serde_json::json;

use super::cost::process_seconds;
use super::figure::{Report, Unit};
use super::fleet::Fleet;
use super::rows::Mode;
use super::traffic::{
    CHUNK, CLOSE, ECHO, PORT, STREAM, add_with_spread, busy_seconds, open, serve, share_core,
};

/// Variable that is set in the virtual machine.
const IN_MACHINE: &str = "BENCH_IN_MACHINE";

/// Mount point of the control groups in that machine.
const GROUPS: &str = "/groups";

/// MTU of the agents' WireGuard devices on Ethernet. The rivals get it, too.
const MTU: u32 = 1_440;

/// Time in which the agents finish the work that their start has caused.
const SETTLED: Duration = Duration::from_secs(5);

/// The loads, each with the name of one step, and the steps of the shortest turn.
const LOADS: [(&str, &str, Load, u32); 2] = [
    ("throughput", "128 KiB", send_blocks, 4),
    ("round trips", "a round trip", exchange_bytes, 50),
];

type Load = fn(SocketAddr, u32) -> io::Result<()>;

/// A name, the namespace of the client, and the address of the server.
type Way = (&'static str, PathBuf, Ipv4Addr);

/// Hosts with their ways. Those whose names begin with `ours` are compared with the others.
struct Bed {
    fleet: Fleet,
    ways: Vec<Way>,
    /// The VIP of the server of our way.
    vip: Ipv4Addr,
    _containers: [Container; 4],
}

/// Counts the instructions of a whole virtual machine.
pub(super) fn kernel(mode: Mode, report: Report) -> Result<()> {
    if env::var_os(IN_MACHINE).is_none() {
        return run_in_machine(mode);
    }
    // The hosts have a `/sys` of their own, without control groups.
    let mount = format!("mkdir {GROUPS}; mount -t cgroup2 none {GROUPS}");
    run_in("/proc/self/ns/net".as_ref(), &mount)?;
    let (mut bed, start) = (Bed::start("ip link add $name type wireguard")?, now());
    let instructions = || Ok(busy_seconds(start.elapsed())? * 1e9);
    let size = mode.pick((1, 1), (5, 10), (9, 20));
    bed.compare(size, ("instructions", Unit::Number), instructions, report)?;
    bed.use_fast_path()?;
    let quantity = ("instructions with the fast path", Unit::Number);
    bed.compare(size, quantity, instructions, report)?;
    let [client, server] = [bed.fast_path(1)?, bed.fast_path(2)?];
    let is_used = client.connections > 0 && client.fast_packets > 0 && server.fast_packets > 0;
    ensure!(is_used, "the fast path is unused: {client:?}, {server:?}");
    Ok(())
}

/// Measures the CPU time of the hosts' processes, of the client and of the server.
pub(super) fn userspace(mode: Mode, report: Report) -> Result<()> {
    if skip::unless_installed(&["wg", "wireguard-go"])? {
        return Ok(());
    }
    let create = "wireguard-go $name";
    let mut bed = Bed::start(create)?;
    if !bed.fleet.run(1, &["node", "ls"])?.contains("wireguard-go") {
        println!("wireguard-go is not measured, because the agents use the kernel's WireGuard");
        return Ok(());
    }
    let (hosts, dir) = (&bed.fleet.hosts, tempfile::tempdir()?);
    // The kernel splits VXLAN before the program reads it. This way shows what that costs.
    let split = connect_directly(hosts, [1, 2], 64, create)?;
    let command = format!("ethtool -K {} tso off", device_name(64, 1));
    run_in(&hosts.namespace(1), &command)?;
    bed.ways
        .push(("WireGuard, no TSO", hosts.namespace(1), split));
    match skip::missing_programs(&["nebula", "nebula-cert"]) {
        Some(reason) => println!("Nebula is not measured: {reason}"),
        None => bed.ways.push(start_nebula(hosts, dir.path())?),
    }
    let namespaces = [1, 2, 4, 5].map(|host| hosts.namespace(host));
    let seconds = || process_seconds(&namespaces);
    let size = mode.pick((1, 10), (5, 50), (15, 50));
    bed.compare(size, ("CPU time", Unit::Seconds), seconds, report)
}

/// Runs this program with its arguments in a virtual machine.
fn run_in_machine(mode: Mode) -> Result<()> {
    if skip::unless_installed(&["wg"])? || skip::if_missing(vm::missing())? {
        return Ok(());
    }
    let mut machine = Vm {
        args: env::args().skip(1).collect(),
        env: vec![(IN_MACHINE.to_owned(), "1".to_owned())],
        has_tools: true,
        counts_instructions: true,
        cpus: 1,
        memory_mib: 3_000,
        limit: mode.time_limit() * 6,
        ..Vm::new(&env::current_exe()?)
    };
    for (variable, program, path) in [
        ("NETWORKDB_BIN", binary()?, "/usr/bin/networkdb"),
        ("TESTKIT_BIN", testkit_binary()?, "/usr/bin/testkit"),
    ] {
        machine.files.push((program, path.into()));
        machine.env.push((variable.to_owned(), path.to_owned()));
    }
    let outcome = machine.run(&mut io::stdout(), &mut io::stderr())?;
    ensure!(outcome == Outcome::Status(0), "the machine: {outcome:?}");
    Ok(())
}

impl Bed {
    /// Creates hosts, containers and servers. The command `create` adds the WireGuard device `$name`.
    fn start(create: &str) -> Result<Self> {
        let mut fleet = Fleet::found(binary()?, 5, 151, &["--encrypted"])?;
        fleet.grow(3)?;
        let hosts = &fleet.hosts;
        for host in 1..=5 {
            run_in(
                &hosts.namespace(host),
                "ethtool -K eth0 tx on tso on gso on",
            )?;
        }
        let new = || Container::new("app", 0, &[]);
        let containers = [new()?, new()?, new()?, new()?];
        let [client, server, routed_client, routed_server] =
            containers.each_ref().map(Container::path);
        let vip = fleet.run(1, &["service", "create", "--network", "app", "far"])?;
        attach(&fleet, 1, &client, "")?;
        let alone = connect_directly(hosts, [1, 2], 62, create)?;
        route(hosts, 1, &routed_client)?;
        let ways = vec![
            ("ours", client, attach(&fleet, 2, &server, "--service far")?),
            ("WireGuard", hosts.namespace(1), alone),
            (
                "WireGuard, no rules",
                hosts.namespace(4),
                connect_directly(hosts, [4, 5], 62, create)?,
            ),
            (
                "routed containers",
                routed_client,
                route(hosts, 2, &routed_server)?,
            ),
        ];
        for namespace in [
            server,
            routed_server,
            hosts.namespace(2),
            hosts.namespace(5),
        ] {
            let listener = enter_file(&namespace, || TcpListener::bind(("0.0.0.0", PORT)))??;
            // An error ends one connection. The threads end with the process of the row.
            thread::spawn(move || {
                share_core().map(|()| listener.incoming().flatten().for_each(|it| drop(serve(it))))
            });
        }
        thread::sleep(SETTLED);
        Ok(Self {
            fleet,
            ways,
            vip: vip.trim().parse()?,
            _containers: containers,
        })
    }

    /// Turns the fast path on, and leaves our way, that through its VIP, and WireGuard.
    fn use_fast_path(&mut self) -> Result<()> {
        let client = self.ways[0].1.clone();
        self.ways.truncate(2);
        self.ways.push(("ours, VIP", client.clone(), self.vip));
        // The agent translates VIPs in a control group that has only processes of the container. It ends with the machine.
        let group = Path::new(GROUPS).join("client");
        fs::create_dir(&group)?;
        let first = enter_file(&client, || Command::new("sleep").arg("1d").spawn())??;
        fs::write(group.join("cgroup.procs"), first.id().to_string())?;
        for (host, groups) in [(1, 1), (2, 0)] {
            let settings = [
                "config",
                "set",
                "fast-path=true",
                "network-diagnostic-port=2000",
            ];
            self.fleet.run(host, &settings)?;
            until("the fast path", SOON, || {
                let state = self.fast_path(host)?;
                Ok(state.addresses == 2 && state.control_groups >= groups)
            })
            .with_context(|| format!("host {host} has {:?}", self.fast_path(host)))?;
        }
        fs::write(group.join("cgroup.procs"), "0")?;
        thread::sleep(SETTLED);
        Ok(())
    }

    fn fast_path(&self, host: usize) -> Result<FastPathReport> {
        let get = "wget -qO- http://127.0.0.1:2000/v1/fast-path";
        let text = run_in(&self.fleet.hosts.namespace(host), get)?;
        Ok(serde_json::from_str(&text)?)
    }

    /// Reports the cost of each way, as the growth of `meter`, and our speed relative to the others.
    fn compare(
        &self,
        (rounds, length): (usize, u32),
        (quantity, unit): (&str, Unit),
        meter: impl Fn() -> Result<f64>,
        report: Report,
    ) -> Result<()> {
        for (name, from, to) in &self.ways {
            until(name, SOON, || {
                enter_file(from, || open((*to, PORT).into(), CLOSE).is_ok())
            })?;
        }
        for (what, step, load, steps) in LOADS {
            let (count, steps) = (self.ways.len(), steps * length);
            let mut costs = vec![Vec::new(); count];
            for index in (0..rounds).flat_map(|round| round..round + count) {
                let ((name, from, to), before) = (&self.ways[index % count], meter()?);
                let turn = || share_core().and_then(|()| load((*to, PORT).into(), steps));
                enter_file(from, turn)?.context(*name)?;
                costs[index % count].push((meter()? - before) / f64::from(steps));
            }
            for ((name, ..), costs) in self.ways.iter().zip(&costs) {
                report.add(format!("{quantity} for {step}: {name}"), unit, costs);
            }
            let named = self.ways.iter().map(|it| it.0).zip(&costs);
            let (own, rivals): (Vec<_>, Vec<_>) = named.partition(|it| it.0.starts_with("ours"));
            for (way, ours) in own {
                for (name, other) in &rivals {
                    let ratios = other.iter().zip(ours).map(|(other, ours)| other / ours);
                    let what = format!("{what} by {quantity}, {way} / {name}");
                    add_with_spread(report, &what, Unit::Number, &Vec::from_iter(ratios));
                }
            }
        }
        Ok(())
    }
}

/// Attaches a container to the encrypted network, and returns its address.
fn attach(fleet: &Fleet, host: usize, container: &Path, flags: &str) -> Result<Ipv4Addr> {
    let line = format!(
        "attach --network app --name end{host} --netns {} {flags}",
        container.display()
    );
    let printed = fleet.run(host, &Vec::from_iter(line.split_whitespace()))?;
    Ok(printed
        .trim()
        .split('/')
        .next()
        .unwrap_or_default()
        .parse()?)
}

/// Connects two hosts by WireGuard alone in the subnet `10.NET.0.0/16`, and returns the address of the second one.
fn connect_directly(
    hosts: &Hosts,
    [one, other]: [usize; 2],
    net: u8,
    create: &str,
) -> Result<Ipv4Addr> {
    let dir = tempfile::tempdir()?;
    let enter = format!("cd {}; umask 077", dir.path().display());
    run_in(
        &hosts.switch(),
        &format!("{enter}; wg genkey >{one}; wg genkey >{other}"),
    )?;
    for (host, peer) in [(one, other), (other, one)] {
        let (name, endpoint) = (device_name(net, host), hosts.address(peer));
        let script = format!(
            "{enter}; name={name}
            {create}
            wg set $name listen-port 51{net} private-key {host} peer $(wg pubkey <{peer}) endpoint {endpoint}:51{net} allowed-ips 10.{net}.0.0/16
            ip address add 10.{net}.0.{host}/16 dev $name
            ip link set $name mtu {MTU} up"
        );
        run_in(&hosts.namespace(host), &script)?;
    }
    Ok(Ipv4Addr::new(10, net, 0, other.try_into()?))
}

/// Returns a name that is unique on this machine, because the sockets of all `wireguard-go` share one directory.
fn device_name(net: u8, host: usize) -> String {
    format!("w{net}x{host}x{}", std::process::id())
}

/// Puts a container on a bridge that its host routes into WireGuard, and returns its address. That is the shortest way for a container of
/// an engine, and has neither VXLAN nor a name server.
fn route(hosts: &Hosts, host: u8, container: &Path) -> Result<Ipv4Addr> {
    let outside = format!(
        "sysctl -qw net.ipv4.ip_forward=1
        ip link add routed up type bridge
        ip address add 10.62.{host}.1/24 dev routed
        ip link add routed0 master routed up type veth peer name eth0 netns {}",
        container.display()
    );
    run_in(&hosts.namespace(host.into()), &outside)?;
    let inside = format!(
        "ip link set eth0 mtu {MTU} up
        ip address add 10.62.{host}.2/24 dev eth0
        ip route add default via 10.62.{host}.1"
    );
    run_in(container, &inside)?;
    Ok(Ipv4Addr::new(10, 62, host, 2))
}

/// Connects the hosts 1 and 2 by Nebula, with its default cipher. Its processes end with the hosts.
fn start_nebula(hosts: &Hosts, dir: &Path) -> Result<Way> {
    let enter = format!("cd {}", dir.display());
    run_in(
        &hosts.switch(),
        &format!("{enter}; nebula-cert ca -name bench"),
    )?;
    let all = json!([{"port": "any", "proto": "any", "host": "any"}]);
    for (host, peer) in [(1, 2), (2, 1)] {
        let config = json!({
            "pki": {"ca": "ca.crt", "cert": format!("{host}.crt"), "key": format!("{host}.key")},
            "static_host_map": {format!("10.63.0.{peer}"): [format!("{}:4242", hosts.address(peer))]},
            "listen": {"host": "0.0.0.0", "port": 4_242},
            "tun": {"mtu": MTU},
            "firewall": {"inbound": all, "outbound": all},
        });
        fs::write(dir.join(format!("{host}.yml")), config.to_string())?;
        let script = format!(
            "{enter}
            nebula-cert sign -name {host} -ip 10.63.0.{host}/24
            nebula -test -config {host}.yml >&2
            nebula -config {host}.yml >/dev/null 2>&1 &"
        );
        run_in(&hosts.namespace(host), &script)?;
    }
    Ok(("Nebula", hosts.namespace(1), Ipv4Addr::new(10, 63, 0, 2)))
}

/// Sends blocks, and waits until the server has read them.
fn send_blocks(to: SocketAddr, count: u32) -> io::Result<()> {
    let (mut server, block) = (open(to, STREAM)?, vec![0; CHUNK]);
    (0..count).try_for_each(|_| server.write_all(&block))?;
    server.shutdown(Shutdown::Write)?;
    server.read_exact(&mut [0])
}

fn exchange_bytes(to: SocketAddr, count: u32) -> io::Result<()> {
    let mut server = open(to, ECHO)?;
    server.read_exact(&mut [0])?;
    (1..count).try_for_each(|_| {
        server.write_all(&[ECHO])?;
        server.read_exact(&mut [0])
    })
}
