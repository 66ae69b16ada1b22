//! Reads the table of release 86a5d80, which has a chain with its own map for each frontend.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde_json::Value;

use crate::kernel::nft;
use crate::record::Protocol;
use crate::service::{Frontend, Published, Scheduler, Target, VirtualService};

/// Number of rules in each fixed chain.
pub(super) const RULES: [(&str, usize); 3] = [("choose", 4), ("prerouting", 1), ("output", 1)];

/// Returns the services in the output of `nft -j list table` (libnftables-json(5)), with their numbers.
pub(super) fn parse(objects: &[Value]) -> BTreeMap<Frontend, (u32, VirtualService)> {
    let services = objects.iter().filter_map(|object| {
        let rule = &object["rule"];
        let index = parse_chain_name(rule["chain"].as_str()?)?;
        Some((index, parse_service(rule)?))
    });
    let services: BTreeMap<u32, VirtualService> = services.collect();
    let mut found = BTreeMap::new();
    for map in objects.iter().filter_map(|object| object.get("map")) {
        let is_v6 = map["name"].as_str().is_some_and(|name| name.ends_with('6'));
        found.extend(nft::elements(map).filter_map(|element| {
            let index = parse_chain_name(element[1]["goto"]["target"].as_str()?)?;
            let service = services.get(&index)?.clone();
            Some((parse_frontend(&element[0], is_v6)?, (index, service)))
        }));
    }
    found
}

fn parse_chain_name(chain: &str) -> Option<u32> {
    chain.strip_prefix("s")?.parse().ok()
}

fn parse_frontend(key: &Value, is_v6: bool) -> Option<Frontend> {
    if let Some(ip) = key.as_str() {
        return Some(Frontend::Address(ip.parse().ok()?));
    }
    let (protocol, port) = parse_port(key)?;
    Some(Frontend::Published(Published {
        is_v6,
        protocol,
        port,
    }))
}

/// Parses the rule of a frontend's chain; returns `None` if it has an unknown form.
fn parse_service(rule: &Value) -> Option<VirtualService> {
    let mut service = VirtualService {
        scheduler: Scheduler::from_name(rule["comment"].as_str()?)?,
        ..VirtualService::default()
    };
    let expressions = rule["expr"].as_array()?;
    if expressions.iter().any(|one| one.get("return").is_some()) {
        return Some(service);
    }
    let map = &expressions.last()?["dnat"]["addr"]["map"];
    let is_hash = map["key"].get("jhash").is_some();
    if is_hash != (service.scheduler == Scheduler::SourceHash) {
        return None;
    }
    for element in map["data"]["set"].as_array()? {
        let weight = match element[0]["range"].as_array().map(Vec::as_slice) {
            Some([first, last]) => last
                .as_u64()?
                .checked_sub(first.as_u64()?)?
                .checked_add(1)?,
            Some(_) => return None,
            None => 1,
        };
        let target = parse_target(&element[1])?;
        service.targets.insert(target, u32::try_from(weight).ok()?);
    }
    Some(service)
}

fn parse_target(value: &Value) -> Option<Target> {
    let ip = |value: &Value| value.as_str()?.parse::<IpAddr>().ok();
    let Some(parts) = value["concat"].as_array() else {
        return Some(Target {
            ip: ip(value)?,
            port: 0,
        });
    };
    let [address, port] = parts.as_slice() else {
        return None;
    };
    Some(Target {
        ip: ip(address)?,
        port: u16::try_from(port.as_u64()?).ok()?,
    })
}

/// Parses a protocol and a port number.
fn parse_port(value: &Value) -> Option<(Protocol, u16)> {
    let [protocol, port] = value["concat"].as_array()?.as_slice() else {
        return None;
    };
    let port = u16::try_from(port.as_u64()?).ok()?;
    Some((Protocol::from_name(protocol.as_str()?)?, port))
}
