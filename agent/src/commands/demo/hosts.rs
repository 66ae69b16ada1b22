//! The simulated hosts of the demo. They run the same commands as real hosts.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, Ipv4Addr, TcpListener as StdListener, TcpStream as StdStream};
use std::os::fd::AsFd as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use daemon::process::log::Log;
use daemon::process::print_line;
use daemon::process::signals::Signals;
use daemon::settings::args::{LogFormat, LogLevel};
use ipnet::IpNet;
use libnetwork::Sandbox;
use libnetwork::sandbox::SandboxOptions;
use overlay_sync::kernel::balancer::BalancerKind;
use overlay_sync::kernel::container::{Interface, Namespace};
use overlay_sync::kernel::host_bridge::HostBridge;
use overlay_sync::kernel::wireguard;
use overlay_sync::{Mac, program};
use rustix::mount::{MountFlags, mount};
use rustix::process::{Signal, set_parent_process_death_signal};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::{DIAGNOSTIC_PORT, curl_line, now};
use crate::commands::args::DemoArgs;

/// Directory of the demo's files. It is a tmpfs that only the demo's processes see.
pub(super) const DIR: &str = "/tmp";

/// Name of the bridge that connects the hosts.
const BRIDGE: &str = "switch";
/// Subnet of the hosts.
const SUBNET: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 0);

/// The name server that the simulated hosts use instead of this machine's name server. No route leads to this address,
/// so a query for an outside name fails at once.
const NAME_SERVER: Option<Ipv4Addr> = Some(Ipv4Addr::new(198, 51, 100, 53));

/// Number of leading characters of a token or an invitation that are shown.
const TOKEN_SHOWN: usize = 8;

/// Pause after a failed accept.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Longest wait for the replicas of the service, or for an entry.
const READY_MAX: Duration = Duration::from_secs(30);
/// Pause between two checks of those.
const READY_PAUSE: Duration = Duration::from_millis(20);

/// A host.
#[derive(Debug)]
struct Host {
    name: String,
    sandbox: Sandbox,
    address: IpAddr,
}

/// Creates the hosts, and runs until Ctrl-C or SIGTERM. The parent process passes the listening socket of the
/// diagnostic server as standard input.
pub(super) async fn run(args: &DemoArgs) -> Result<()> {
    set_parent_process_death_signal(Some(Signal::KILL))?;
    Log::start(LogLevel::Warn, LogFormat::Text);
    let start = now();
    let mut signals = Signals::listen()?;
    let shown = async {
        let listener = StdListener::from(io::stdin().as_fd().try_clone_to_owned()?);
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        mount_dir()?;
        let hosts = create(args.nodes)?;
        show(&hosts).await?;
        let took = start.elapsed();
        let addr = listener.local_addr()?;
        let (port, curl) = (addr.port(), curl_line(addr, "app"));
        print_line(&format!(
            "\nThat took {took:.1?}. See the cluster at http://localhost:{port}/ui\n\
             To read the entry from host1's diagnostic server, run in another terminal:\n  {curl}\n\
             Press Ctrl-C to stop the demo."
        ));
        forward(&listener, &hosts[0]).await;
        Ok(())
    };
    tokio::select! {
        result = shown => result,
        _ = signals.next() => {
            print_line("\nThe demo has stopped, and left nothing behind.");
            Ok(())
        }
    }
}

/// Gives this process an empty [`DIR`].
pub(super) fn mount_dir() -> io::Result<()> {
    Ok(mount("tmpfs", DIR, "tmpfs", MountFlags::empty(), None)?)
}

/// Connects hosts by a bridge.
fn create(count: u16) -> Result<Vec<Host>> {
    let mut machine = Namespace::host()?;
    machine.set_bridge(&HostBridge {
        name: BRIDGE.to_owned(),
        gateways: Vec::new(),
        is_internal: true,
        is_isolating: false,
        ports: BTreeSet::new(),
    })?;
    let mut hosts = Vec::new();
    for number in 1..=count {
        let name = format!("host{number}");
        let sandbox = Sandbox::new(SandboxOptions {
            hostname: name.clone(),
            dirs: directories(&name)?,
            ..SandboxOptions::default()
        })?;
        let address = Ipv4Addr::from_bits(SUBNET.to_bits() + u32::from(number)).into();
        let interface = Interface {
            port: name.clone(),
            mac: Mac::of_endpoint(address),
            addresses: vec![IpNet::new(address, 24)?],
            gateways: Vec::new(),
        };
        let mut host = Namespace::open(&sandbox.key())?;
        machine.connect(BRIDGE, &mut host, &interface, None)?;
        hosts.push(Host {
            name,
            sandbox,
            address,
        });
    }
    Ok(hosts)
}

/// Creates the directories that a host does not share with this machine.
fn directories(host: &str) -> Result<Vec<(PathBuf, PathBuf)>> {
    let dir = Path::new(DIR).join(host);
    let own = ["run", "var/lib"].map(|path| (dir.join(path), Path::new("/").join(path)));
    for (dir, _) in &own {
        fs::create_dir_all(dir)?;
    }
    // `/etc/resolv.conf` can be a link into `/run`. Create the link's target, because containers need the file.
    let resolv_conf = fs::canonicalize("/etc/resolv.conf").unwrap_or_default();
    if let Ok(path) = resolv_conf.strip_prefix("/run") {
        let file = dir.join("run").join(path);
        fs::create_dir_all(file.parent().context("a directory")?)?;
        fs::write(file, "")?;
    }
    Ok(own.into())
}

/// Runs the commands that make a cluster, and shows them with their answers.
async fn show(hosts: &[Host]) -> Result<()> {
    let [first, others @ ..] = hosts else {
        return Ok(());
    };
    let no_nft = BalancerKind::Nftables.check_support().err();
    if let Some(reason) = &no_nft {
        print_line(&format!(
            "The demo runs without virtual IPs and firewall rules, and `status` reports that: {reason}.\n"
        ));
    }
    show_cluster(first, others).await?;
    let mut create = vec!["network", "create", "app"];
    // Outbound traffic from a network needs nft, so without nft the network is internal.
    create.extend(no_nft.is_some().then_some("--internal"));
    first.show(&format!("networkdb {}", create.join(" ")));
    first.run(&create).await?;

    show_service(first, others, no_nft.is_none()).await?;
    show_entry(others.first().unwrap_or(first), first).await
}

/// Writes an entry on one host, and reads it on another.
async fn show_entry(writer: &Host, reader: &Host) -> Result<()> {
    print_line(
        "\nThe hosts share all this through a gossip database, which also takes your own entries:\n",
    );
    // Docker's diagnostic API shows only owned entries.
    let put = [
        "table",
        "put",
        "--owned",
        "app",
        "greetings",
        "hello",
        "world",
    ];
    writer.show(&format!("networkdb {}", put.join(" ")));
    print_line(writer.run(&put).await?.trim_end());
    let get = ["table", "get", "app", "greetings", "hello"];
    reader.show(&format!("networkdb {}", get.join(" ")));
    let arrived = async {
        while reader.run(&get).await.is_err() {
            tokio::time::sleep(READY_PAUSE).await;
        }
    };
    // After the timeout, the next call reports the error.
    drop(timeout(READY_MAX, arrived).await);
    print_line(reader.run(&get).await?.trim_end());
    Ok(())
}

/// Forms the cluster, which is encrypted if this machine can do that.
async fn show_cluster(first: &Host, others: &[Host]) -> Result<()> {
    let mut init = vec!["init"];
    if let Err(reason) = wireguard::available() {
        print_line(&format!(
            "The demo does not encrypt, because this machine cannot: {reason}.\n"
        ));
        init.push("--encrypted=false");
    }
    print_line("Some hosts, simulated on this machine, and the commands that run on them:\n");
    first.show(&format!("networkdb {}", init.join(" ")));
    let port = format!("--network-diagnostic-port={DIAGNOSTIC_PORT}");
    first.run(&[&init[..], &[&port]].concat()).await?;
    for host in others {
        let printed = first.run(&["invite"]).await?;
        let secret = printed.split_whitespace().last().unwrap_or_default();
        host.show(&format!("networkdb join {secret:.TOKEN_SHOWN$}..."));
        host.run(&["join", secret]).await?;
    }
    Ok(())
}

/// Starts a service with two replicas, and shows that a client reaches both.
async fn show_service(first: &Host, others: &[Host], has_nft: bool) -> Result<()> {
    // Without nft there is no virtual IP, so the name resolves to the addresses of the containers.
    let mode = (!has_nft).then_some("--endpoint-mode=dnsrr");
    let mut create = vec!["service", "create", "--network", "app"];
    create.extend(mode.into_iter().chain(["web"]));
    first.show(&format!("networkdb {}", create.join(" ")));
    first.run(&create).await?;
    let run = ["run", "--network", "app", "--name"];
    for (host, name) in [(first, "web1"), (others.first().unwrap_or(first), "web2")] {
        let server = [&run[..], &[name, "--service", "web", "--"]].concat();
        host.show(&format!("networkdb {} networkdb hello &", server.join(" ")));
        host.serve([&server[..], &["/proc/self/exe", "hello"]].concat())
            .await?;
    }
    let ready = async {
        while !first.run(&["service", "ls"]).await?.contains(" 2/2") {
            tokio::time::sleep(READY_PAUSE).await;
        }
        anyhow::Ok(())
    };
    timeout(READY_MAX, ready)
        .await
        .context("the servers do not become ready")??;

    let client = others.last().unwrap_or(first);
    let (shown, fetch) = match program::find("curl") {
        Some(_) => (
            "curl http://web http://web",
            // Make curl ignore the user's settings and proxy, which do not apply to the simulated hosts.
            &["curl", "--disable", "--noproxy", "*", "-sS", "http://web"][..],
        ),
        None => (
            "networkdb hello http://web",
            &["/proc/self/exe", "hello"][..],
        ),
    };
    client.show(&format!(
        "networkdb run --network app --name client -- {shown}"
    ));
    let fetch = [&run[..], &["client", "--"], fetch, &["http://web"]].concat();
    print_line(client.run(&fetch).await?.trim_end());
    for command in ["node ls", "ps", "check web1 web:80", "status --all"] {
        client.show(&format!("networkdb {command}"));
        let args: Vec<&str> = command.split(' ').collect();
        let (error, output) = client.output(&args).await?;
        let printed = output + &error.unwrap_or_default();
        // Hide the notes. They advise changes to a host, which the user cannot make on a simulated host.
        printed
            .lines()
            .filter(|it| !it.starts_with("note: "))
            .for_each(print_line);
    }
    Ok(())
}

impl Host {
    fn show(&self, command: &str) {
        print_line(&format!("{}$ {command}", self.name));
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new("/proc/self/exe");
        command.arg0("networkdb").args(args).stdin(Stdio::null());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Runs this program on the host, and returns its output.
    async fn run(&self, args: &[&str]) -> Result<String> {
        let (error, output) = self.output(args).await?;
        error.map_or(Ok(output), |error| Err(anyhow!("{}: {error}", self.name)))
    }

    /// Runs this program on the host. Returns two values: the error text if the program has failed, and the output.
    async fn output(&self, args: &[&str]) -> Result<(Option<String>, String)> {
        let mut command = self.command(args);
        let child = self
            .sandbox
            .start(&mut command, &[self.address], NAME_SERVER)?;
        let output = spawn_blocking(move || child.wait_with_output()).await??;
        let error = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        let error = (!output.status.success()).then_some(error);
        Ok((error, String::from_utf8(output.stdout)?))
    }

    /// Starts this program on the host as a server, and returns when it has printed its first line.
    async fn serve(&self, args: Vec<&str>) -> Result<()> {
        let mut command = self.command(&args);
        command.stderr(Stdio::inherit());
        let mut child = self
            .sandbox
            .start(&mut command, &[self.address], NAME_SERVER)?;
        let output = child.stdout.take().context("a pipe")?;
        let mut line = String::new();
        let read = spawn_blocking(move || BufReader::new(output).read_line(&mut line)).await??;
        ensure!(read > 0, "{}: the server has exited", self.name);
        Ok(())
    }
}

/// Passes connections on to the diagnostic server of a host. After `init`, that server refuses all changes over TCP.
async fn forward(listener: &TcpListener, host: &Host) {
    loop {
        let Ok((mut client, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let server = host
            .sandbox
            .connect((Ipv4Addr::LOCALHOST, DIAGNOSTIC_PORT).into());
        let adopt = |server: StdStream| {
            server.set_nonblocking(true)?;
            TcpStream::from_std(server)
        };
        if let Ok(mut server) = server.and_then(adopt) {
            // An error ends the connection.
            tokio::spawn(async move { drop(copy_bidirectional(&mut client, &mut server).await) });
        }
    }
}
