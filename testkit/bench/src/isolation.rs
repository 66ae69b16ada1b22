//! Cost of the rules of an isolated network with many containers.
//!
//! Two hosts have an isolated and an open network, and two further hosts have only an open one. Most containers are only records, whose
//! address is that of a third host. The ways take turns, and each ratio is
//! the median of those of the rounds. [`cost`](super::cost) has the method.

use anyhow::{Result, ensure};
use daemon::api::endpoints::EndpointAccess;
use daemon::api::networks::NetworkRequest;
use lab::e2e::process::{SOON, until};
use lab::hosts::run_in;
use lab::overlay::{Container, Overlay};
use overlay_sync::model::isolation::Access;
use overlay_sync::model::record::{PEER_TABLE, PeerRecord};
use serde_json::json;

use super::cost::{LOADS, Way};
use super::figure::{Report, Unit};
use super::rows::Mode;

const PORT: u16 = 80;

/// Containers of one project.
const PROJECT_SIZE: usize = 5;

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    let (mixed, plain) = (start("benchim", 138)?, start("benchip", 139)?);
    let id = create(&mixed, "apart", true)?;
    let member = |number: usize| {
        let (host, name) = (1 + number % 2, format!("c{number}"));
        let container = mixed.attached_container(host, "apart", &name)?;
        let Access {
            identity, allow, ..
        } = access(number);
        let access: EndpointAccess =
            serde_json::from_value(json!({"identity": identity, "allow": allow}))?;
        mixed.call(host, &access.put("apart", &name.try_into()?))?;
        anyhow::Ok(container)
    };
    let members = (0..PROJECT_SIZE).map(member).collect::<Result<Vec<_>>>()?;
    let count = mode.pick(2 * PROJECT_SIZE, 1_000, 1_000);
    let address = |number: usize| format!("10.61.{}.{}", 200 + number / 250, 1 + number % 250);
    for number in PROJECT_SIZE..count {
        let record = PeerRecord {
            endpoint: format!("{}/16", address(number)).parse()?,
            mac: format!("02:00:00:00:{:02x}:{:02x}", number >> 8, number & 255).parse()?,
            vtep: mixed.hosts.address(3).into(),
            moves: 0,
        };
        let value = record.encode_with(Some(&access(number)));
        mixed.create_entry(2, (&id, PEER_TABLE), &format!("c{number}"), &value)?;
    }
    let last = address(count - 1);
    for host in [1, 2] {
        until("the rules for all containers", SOON, || {
            let rules = mixed.run_in_network(host, &id, "nft list ruleset")?;
            Ok(rules.contains(&last))
        })?;
    }
    let (open, alone) = (open_network(&mixed)?, open_network(&plain)?);
    let ways = [
        way(&members[0], &members[1])?,
        way(&open[0], &open[1])?,
        way(&alone[0], &alone[1])?,
        way(&members[0], &members[2])?,
        way(&open[0], &open[2])?,
    ];
    let mut times = vec![Vec::new(); ways.len()];
    for round in 0..mode.pick(1, 51, 201) {
        for (at, way) in ways.iter().enumerate().cycle().skip(round).take(ways.len()) {
            times[at].push(way.measure()?);
        }
    }
    for (what, one, other) in [
        ("isolated, two hosts", 0, 1),
        ("isolated, one host", 3, 4),
        ("open beside an isolated one", 1, 2),
    ] {
        for (at, (load, ..)) in LOADS.iter().enumerate() {
            let pairs = times[one].iter().zip(&times[other]);
            let ratios: Vec<f64> = pairs.map(|(one, other)| one[at] / other[at]).collect();
            report.add(format!("{what}: time of {load}"), Unit::Number, &ratios);
        }
    }
    let stranger = (members[2].ip(0)?, PORT).into();
    let connect = || std::net::TcpStream::connect_timeout(&stranger, SOON / 30).is_ok();
    ensure!(!members[1].enter(connect)?, "the rules are not in effect");
    Ok(())
}

fn access(number: usize) -> Access {
    let (project, service) = (number / PROJECT_SIZE, number % PROJECT_SIZE);
    let allow = format!("s0:{PORT},p0/s0:{PORT}");
    Access::new(&format!("p{project}/s{service}"), Some(&allow))
}

fn start(name: &str, subnet: u8) -> Result<Overlay> {
    let name = format!("{name}{}", std::process::id() % 10_000);
    let bed = Overlay::up(&name, 2, subnet, "{}", &[])?;
    for host in [1, 2] {
        run_in(
            &bed.hosts.namespace(host),
            "ethtool -K eth0 tx on tso on gso on",
        )?;
    }
    Ok(bed)
}

/// Creates a network on both hosts, and returns its id.
fn create(bed: &Overlay, name: &str, isolated: bool) -> Result<String> {
    let subnet = format!("10.{}.0.0/16", 60 + u8::from(isolated));
    let new: NetworkRequest = serde_json::from_value(
        json!({"name": name, "subnets": [subnet], "internal": true, "isolated": isolated}),
    )?;
    Ok(bed.call(1, &new.create())?.id.to_string())
}

/// Returns the containers of a new open network, which are on the hosts 1, 2 and 1.
fn open_network(bed: &Overlay) -> Result<Vec<Container>> {
    create(bed, "open", false)?;
    let attach =
        |number: usize| bed.attached_container(1 + number % 2, "open", &format!("o{number}"));
    (0..3).map(attach).collect()
}

fn way(client: &Container, server: &Container) -> Result<Way> {
    Way::new(
        (client.path(), None),
        (server.ip(0)?, PORT),
        (&server.path(), PORT),
    )
}
