//! Many services with 50 endpoints each, in the data path of a node: the load of all, one change, and the idle cost.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::e2e::process::now;
use lab::hosts::{enter_file, run_in};
use networkdb::internal::Node;
use networkdb::{Key, Raw, TableName};
use overlay_sync::driver::{DataPath, DataPathThread, KernelAccess};
use overlay_sync::kernel::Flavour;
use overlay_sync::kernel::balancer::{BalancerKind, KernelBalancer};
use overlay_sync::kernel::netlink::NetlinkKernel;
use overlay_sync::model::network::NetworkConfig;
use overlay_sync::model::record::{ENDPOINT_TABLE, EndpointRecord};
use overlay_sync::reconcile::services::Balancing;
use overlay_sync::reconcile::{Settings, Timing};
use tokio::time::sleep;

use super::cluster::{self, Cluster};
use super::figure::{Report, Unit};
use super::host::{Host, device};
use super::load::cpu_time;
use super::rows::Mode;

/// Endpoints of a service.
const ENDPOINTS: u32 = 50;

const LAYOUT: &[u8] = br#"{"segments": [{"vni": 4096, "subnets": ["10.0.0.0/12"]}]}"#;

/// Longest time for the load.
const LIMIT: Duration = Duration::from_secs(150);

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    let (runtime, count) = (cluster::runtime()?, mode.pick(20, 5_000, 5_000));
    for kind in [BalancerKind::Nftables, BalancerKind::Ipvs] {
        if kind.check_support().is_err() {
            continue;
        }
        let is_ipvs = kind == BalancerKind::Ipvs;
        let report = if is_ipvs { report.on("IPVS") } else { report };
        let few = runtime.block_on(measure((kind, count / 10), None, report))?;
        let idle = Duration::from_secs(mode.pick(1, 20, 120));
        let many = runtime.block_on(measure((kind, count), Some(idle), report))?;
        let what = format!("{count} services: one change, relative to a tenth of them");
        report.add(what, Unit::Number, &[many.div_duration_f64(few)]);
    }
    Ok(())
}

/// Loads services, and returns the median time of one change. With `idle`, also compares the load and waits that long.
async fn measure(
    (kind, count): (BalancerKind, u32),
    idle: Option<Duration>,
    report: Report,
) -> Result<Duration> {
    let (host, what) = (Host::start()?, |what| format!("{count} services: {what}"));
    let mut cluster = Cluster::start(1, &cluster::on_loopback()).await?;
    cluster.table = TableName::new(ENDPOINT_TABLE)?;
    let entries = (0..count * ENDPOINTS).map(|number| {
        let record = record(number, false);
        Ok((Key::new(number.to_string())?, record.encode().into()))
    });
    cluster.write(0, entries.collect::<Result<_>>()?).await?;
    let (db, start) = (&cluster.nodes[0], now());
    let (path, thread) = start_data_path(&host, db, kind)?;
    while !is_loaded(&path).await? {
        ensure!(start.elapsed() < LIMIT, "the services are not loaded");
        sleep(Duration::from_millis(5)).await;
    }
    let loaded = start.elapsed();
    report.times(what("loaded"), &[loaded]);
    let found = path.plan_services(&host.network).await?;
    let targets: usize = found.held.iter().map(|it| it.targets.len()).sum();
    ensure!(found.operations == 0 && u32::try_from(targets)? == count * ENDPOINTS);
    drop(found);
    if let Some(idle) = idle {
        sleep(idle / 4).await;
        let (start, before) = (now(), cpu_time());
        sleep(idle).await;
        let share = (cpu_time() - before).div_duration_f64(start.elapsed());
        report.add(what("CPU of an idle node"), Unit::Percent, &[100.0 * share]);
    }
    let (table, mut times) = (
        db.typed_table::<Raw>(&host.network, &cluster.table),
        Vec::new(),
    );
    // The last services have no chains of their own.
    for service in (0..count).rev().take(21) {
        // Longer than changes are collected.
        sleep(Duration::from_millis(150)).await;
        let (number, before, start) = (service * ENDPOINTS, increments(&path).await?, now());
        table
            .put(&number.to_string(), &record(number, true).encode())
            .await?;
        while increments(&path).await? == before {}
        times.push(start.elapsed());
    }
    report.times(what("one endpoint drained"), &times);
    if idle.is_some() && kind == BalancerKind::Nftables {
        let rival = load_with_nft(&path.namespace(&host.network).await?)?;
        report.on("nft -f").times(what("loaded"), &[rival]);
        let ratio = loaded.div_duration_f64(rival);
        report.add(what("loaded, relative to nft -f"), Unit::Number, &[ratio]);
    }
    path.stop(thread).await;
    times.sort();
    Ok(times[times.len() / 2])
}

fn start_data_path(
    host: &Host,
    db: &Node,
    kind: BalancerKind,
) -> Result<(DataPath, DataPathThread)> {
    let device = device()?;
    let address = format!("ip link set lo up; ip address add {} dev lo", device.local);
    run_in(&host.namespace(), &address)?;
    let settings = Settings {
        node: db.id().name().clone(),
        local: device.local,
        port: device.port,
        flavour: Flavour::Quiet,
        probes: false,
        // The node is alone, so it need not wait for others.
        timing: Timing {
            hold: Duration::ZERO,
            ..Timing::default()
        },
    };
    let layouts = [(host.network.clone(), NetworkConfig::from_json(LAYOUT)?)].into();
    host.open(|dir| {
        let (sender, notices) = tokio::sync::mpsc::channel(4_096);
        let access = KernelAccess {
            kernel: NetlinkKernel::with_notifications(dir, sender)?,
            notices,
            balancer: Some(Box::new(KernelBalancer::new(dir, kind)?)),
            balancing: Balancing::On,
        };
        DataPath::start(db, access, layouts, settings)
    })
}

/// Returns true when the kernel has got the services.
async fn is_loaded(path: &DataPath) -> Result<bool> {
    let mut reports = path.incomplete_services().await?.into_iter();
    Ok(reports.any(|it| it.syncs.operations > 0))
}

async fn increments(path: &DataPath) -> Result<u64> {
    let report = path.incomplete_services().await?.pop();
    Ok(report.context("the network")?.syncs.increments)
}

/// Returns the time in which `nft` loads the rules of a namespace into an empty one.
fn load_with_nft(namespace: &Path) -> Result<Duration> {
    let file = tempfile::NamedTempFile::new()?;
    run_in(
        namespace,
        &format!("nft list ruleset >{}", file.path().display()),
    )?;
    let mut command = std::process::Command::new("unshare");
    command.args(["--net", "nft", "-f"]).arg(file.path());
    let start = now();
    let status = enter_file(namespace, || command.status())??;
    ensure!(status.success(), "nft does not load its own listing");
    Ok(start.elapsed())
}

/// Returns the record of an endpoint. Endpoints have addresses from 10.1.0.0, VIPs from 10.0.1.0.
fn record(number: u32, is_service_disabled: bool) -> EndpointRecord {
    let service = number / ENDPOINTS;
    let ip = |from: [u8; 4], offset: u32| -> IpAddr {
        Ipv4Addr::from_bits(u32::from_be_bytes(from) + offset).into()
    };
    EndpointRecord {
        name: format!("web-{service}.{number}"),
        service_name: format!("web-{service}"),
        service_id: format!("service-{service:08}"),
        virtual_ip: Some(ip([10, 0, 1, 0], service)),
        endpoint_ip: ip([10, 1, 0, 0], number),
        ingress_ports: Vec::new(),
        aliases: Vec::new(),
        task_aliases: Vec::new(),
        is_service_disabled,
    }
}
