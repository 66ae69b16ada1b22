//! Addresses that real agents give to endpoints.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use daemon::api::addresses::{AddressRequest, Addresses, Assigned, release};
use daemon::api::networks::NetworkDetails;
use diagnostic::{Call, Method};
use ipnet::IpNet;
use lab::e2e::agent::Agent;
use lab::e2e::process::{SOON, Signal, until};
use serde_json::{Value, json};

use crate::definitions::{call, network, refused, state};

/// Requests an address for an endpoint in the network `app`.
fn assign(agent: &Agent, endpoint: &str, ip: Option<&IpNet>) -> Result<Assigned> {
    let ip = ip.map(IpNet::addr);
    call(agent, &AddressRequest { ip }.put("app", endpoint))
}

#[test]
fn no_two_endpoints_have_the_same_address() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let start = |number: usize, join: &[String]| {
        let state = format!("--state-dir={}", state(dir.path(), number));
        Agent::start(&format!("n{number}"), &[&[state][..], join].concat())
    };
    let first = start(1, &[])?;
    let mut second = start(2, &[format!("--join={}", first.gossip)])?;
    until("the agents to know each other", SOON, || {
        Ok(first.members()?.len() == 2 && second.members()?.len() == 2)
    })?;
    let settings = json!({"name": "app", "subnets": ["10.0.1.0/24", "fd00:1::/64"]});
    let app = call(&first, &network(settings)?.create())?;
    let (status, reason) = refused(&first, &AddressRequest::default().put("app", "e0"))?;
    ensure!(status == 404 && reason.contains("attaches it"), "{reason}");

    let mut used = BTreeSet::new();
    for agent in [&first, &second] {
        agent.join_network(app.id.as_str())?;
        for number in 1..=10 {
            let assigned = assign(agent, &format!("e{number}"), None)?;
            ensure!(assigned.network == app.id && assigned.addresses.len() == 2);
            used.extend(assigned.addresses);
            // From this copy, the agent restores a definition that was removed.
            let tables = Call::<Value>::new(Method::GET, &["networks", app.id.as_str(), "tables"]);
            let tables = call(agent, &tables)?.to_string();
            ensure!(tables.contains("definition"), "{tables}");
        }
    }
    ensure!(used.len() == 40, "{used:?}");

    let mine = assign(&first, "e1", None)?.addresses;
    let ip = mine.first().context("an address")?;
    let fixed =
        |ip: &str| -> Result<AddressRequest> { Ok(serde_json::from_value(json!({"ip": ip}))?) };
    let taken = refused(&second, &fixed(&ip.addr().to_string())?.put("app", "x"))?;
    ensure!(taken.0 == 409 && taken.1.contains("n1"), "{taken:?}");
    let gateway = refused(&second, &fixed("10.0.1.1")?.put("app", "x"))?;
    ensure!(gateway.0 == 422, "{gateway:?}");

    // A restarted agent knows the addresses of its endpoints.
    second.process.signal(Signal::KILL)?;
    second.process.exit_code()?;
    let second = start(2, &[])?;
    until("the agent to give out addresses", SOON, || {
        Ok(call(&second, &Addresses::get()).is_ok())
    })?;
    ensure!(call(&second, &Addresses::get())?.endpoints.len() == 10);

    let stateless = Agent::start("n3", &[format!("--join={}", first.gossip)])?;
    until("the new agent to know the network", SOON, || {
        Ok(call(&stateless, &NetworkDetails::get("app")).is_ok())
    })?;
    let refused_there = refused(&stateless, &AddressRequest::default().put("app", "x"))?;
    ensure!(refused_there.0 == 409 && refused_there.1.contains("--state-dir"));

    call(&first, &release(app.id.as_str(), "e1"))?;
    ensure!(assign(&second, "x", Some(ip))?.addresses == mine);
    let missing = refused(&first, &release("other", "e1"))?;
    ensure!(missing.0 == 404, "{missing:?}");
    ensure!(call(&first, &NetworkDetails::get("app"))?.id == app.id);
    Ok(())
}
