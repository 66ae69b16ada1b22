//! Threads that enter network namespaces, and the waits for changes there.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::symlink;
use std::pin::pin;
use std::time::Duration;
use std::{fs, io, thread};

use anyhow::{Result, ensure};
use lab::e2e::process::{SOON, until};
use lab::hosts::{self, Hosts, run_in};
use overlay_sync::kernel::container::Namespace;
use overlay_sync::kernel::netns::NamespaceId;
use overlay_sync::kernel::routes::RouteWatch;
use tokio::runtime::Handle;
use tokio::time::timeout;

/// Time for which a wait must last.
const QUIET: Duration = Duration::from_millis(300);

#[test]
fn thread_returns_from_a_namespace_however_its_work_ends() -> Result<()> {
    let Some(hosts) = start("return")? else {
        return Ok(());
    };
    let (inner, innermost) = (Namespace::create()?, Namespace::create()?);
    let here = || NamespaceId::of("/proc/thread-self/ns/net".as_ref());
    hosts.enter(1, || {
        let home = here()?;
        let seen = inner.inside(|| Ok([here()?, innermost.inside(here)?, here()?]))?;
        ensure!(seen == [inner.id()?, innermost.id()?, inner.id()?]);
        ensure!(here()? == home);
        ensure!(
            inner
                .inside::<()>(|| Err(io::Error::other("on purpose")))
                .is_err()
        );
        ensure!(here()? == home);
        ensure!(inner.inside::<()>(|| panic!("on purpose")).is_err());
        ensure!(here()? == home);
        ensure!(Namespace::open("/proc/self/ns/uts".as_ref()).is_err());
        ensure!(inner.inside(|| Ok(thread::current().id()))? == thread::current().id());
        Ok(())
    })?
}

#[tokio::test]
async fn wait_for_a_name_server_ends_with_the_server_or_the_namespace() -> Result<()> {
    let Some(hosts) = start("server")? else {
        return Ok(());
    };
    let (dir, server) = (tempfile::tempdir()?, Ipv4Addr::new(127, 0, 0, 11));
    let path = dir.path().join("container");
    symlink(hosts.namespace(1), &path)?;
    let wait = |server| Namespace::await_name_server(&path, server, QUIET / 10);
    let (mut found, mut missing) = (pin!(wait(server)), pin!(wait(Ipv4Addr::LOCALHOST)));
    // The server takes the place of this socket in the kernel's list.
    let other = hosts.enter(1, || UdpSocket::bind("127.0.0.2:0"))??;
    ensure!(timeout(QUIET, &mut found).await.is_err());
    drop(other);
    let _socket = hosts.enter(1, || UdpSocket::bind((server, 0)))??;
    ensure!(timeout(SOON, found).await??);
    ensure!(timeout(QUIET, &mut missing).await.is_err());
    fs::remove_file(&path)?;
    ensure!(!timeout(SOON, missing).await??);
    Ok(())
}

#[tokio::test]
async fn veth_link_is_watched_from_its_first_address_or_route() -> Result<()> {
    let Some(hosts) = start("bare")? else {
        return Ok(());
    };
    // The addresses of its own link would be reported when they are confirmed.
    run_in(&hosts.namespace(1), "ip link delete eth0")?;
    let runtime = Handle::current();
    let watch = hosts.enter(1, || runtime.block_on(async { RouteWatch::open() }))??;
    let is_reported = async |script: &str, within| {
        let peers = BTreeSet::new();
        while timeout(QUIET, watch.changed_for(&peers)).await.is_ok() {}
        run_in(&hosts.namespace(1), script)?;
        anyhow::Ok(timeout(within, watch.changed_for(&peers)).await.is_ok())
    };
    for bridge in ["docker0", "docker1"] {
        let script = format!(
            "ip link add {bridge} address 2:0:0:0:0:1 type bridge; ip link set {bridge} mtu 1300 addrgenmode none"
        );
        ensure!(is_reported(&script, SOON).await?, "{script}");
    }
    let create = "ip link add one type veth peer name two; ip link set one master docker0; ip link set two master docker1
        ip link set one up; ip link set two up";
    let (change, remove) = ("ip link set one mtu 1400", "ip link delete one");
    for script in [create, change, remove] {
        ensure!(!is_reported(script, QUIET).await?, "{script}");
    }
    run_in(
        &hosts.namespace(1),
        "sysctl -w net.ipv6.conf.default.accept_dad=0",
    )?;
    for first in [
        "ip link set one nomaster",
        "ip address add 169.254.0.1/32 dev one",
        "ip route add default dev one",
        "ip route add default via fe80::1 dev one",
        "ip route add default nexthop dev two nexthop dev one",
    ] {
        run_in(&hosts.namespace(1), create)?;
        for script in [first, change, remove] {
            ensure!(is_reported(script, SOON).await?, "{first}: {script}");
        }
    }
    for own in ["ndb-app", "ndfast1", "networkdb1"] {
        let script = format!("ip link add {own} type veth");
        ensure!(is_reported(&script, SOON).await?, "{script}");
    }
    Ok(())
}

#[test]
fn kept_namespace_serves_many_threads_and_ends_with_its_last_user() -> Result<()> {
    let Some(hosts) = start("kept")? else {
        return Ok(());
    };
    let (container, host) = (Namespace::create()?, hosts.namespace(1));
    let path = format!(
        "/proc/{}/fd/{}",
        std::process::id(),
        container.file().as_raw_fd()
    );
    let kept = container.keep();
    run_in(
        &host,
        &format!("ip link add port type veth peer name inner mtu 1234 netns {path}"),
    )?;
    let read = |name: &str, mtu| {
        for _ in 0..500 {
            assert_eq!(
                Namespace::open(path.as_ref())
                    .unwrap()
                    .mtu_of(name)
                    .unwrap(),
                mtu
            );
        }
    };
    thread::scope(|scope| {
        for (name, mtu) in [("inner", Some(1_234)), ("lo", Some(65_536)), ("port", None)].repeat(2)
        {
            scope.spawn(move || read(name, mtu));
        }
    });
    let sockets = run_in(path.as_ref(), "awk '$2 == 0 && $3 != 0' /proc/net/netlink")?;
    ensure!((1..=2).contains(&sockets.lines().count()), "{sockets}");
    drop(kept);
    until("the namespace to end", SOON, || {
        Ok(!Namespace::open(&host)?.has_interface("port")?)
    })?;
    Ok(())
}

fn start(name: &str) -> Result<Option<Hosts>> {
    let up = || Hosts::up(&format!("e2e-{name}-{}", std::process::id()), 1, 0);
    (!hosts::is_skipped()?).then(up).transpose()
}
