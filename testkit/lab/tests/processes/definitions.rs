//! Networks and services that are defined for a cluster of real agents.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use daemon::api::hosts::Hosts;
use daemon::api::networks::{NetworkDetails, NetworkList, NetworkRequest, NetworkSettings};
use daemon::api::services::{ServiceDetails, ServiceRequest};
use diagnostic::Call;
use lab::e2e::agent::Agent;
use lab::e2e::http::Connection;
use lab::e2e::process::{SOON, Signal, binary, until};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

pub(crate) fn call<T: DeserializeOwned>(agent: &Agent, call: &Call<T>) -> Result<T> {
    Connection::open(agent.diagnostic)?.call(call)
}

/// Sends a request that must be refused, and returns status and reason.
pub(crate) fn refused<T>(agent: &Agent, call: &Call<T>) -> Result<(u16, String)> {
    let (method, body) = (call.method().as_str(), std::str::from_utf8(call.body())?);
    let reply = Connection::open(agent.diagnostic)?.send(method, call.target(), body)?;
    let problem: Value = serde_json::from_str(&reply.body)?;
    let detail = problem["detail"].as_str().context("a problem")?;
    Ok((reply.status, detail.to_owned()))
}

pub(crate) fn network(settings: Value) -> Result<NetworkRequest> {
    Ok(serde_json::from_value(settings)?)
}

/// Creates the network `app`, and returns it without the warnings that only this response has.
fn create_app(agent: &Agent) -> Result<NetworkDetails> {
    let mut app = call(agent, &network(json!({"name": "app"}))?.create())?;
    app.warnings.clear();
    Ok(app)
}

/// Returns the networks that an agent knows.
fn networks(agent: &Agent) -> Result<Vec<NetworkDetails>> {
    Ok(call(agent, &NetworkList::get())?.networks)
}

#[test]
fn definitions_outlive_the_agent_that_created_them() -> Result<()> {
    let mut agents = Agent::start_chain::<&str>(3, &[])?;
    let app = create_app(&agents[0])?;
    for agent in &agents {
        ensure!(call(agent, &NetworkDetails::get("app"))? == app);
    }
    let same_vni = network(json!({"name": "db", "vni": app.vni}))?;
    let conflict = format!(
        "network app has the VNI {}",
        app.vni.context("a VNI")?.number()
    );
    ensure!(refused(&agents[1], &same_vni.create())? == (409, conflict));
    let web = json!({"network": "app", "name": "web", "ports": [{"protocol": "tcp", "target_port": 80, "published_port": 8080}]});
    let web: ServiceRequest = serde_json::from_value(web)?;
    let web = call(&agents[1], &web.create())?;
    ensure!(web.network == app.id && web.vip.is_some());

    agents.remove(0).process.signal(Signal::KILL)?;
    let [second, third] = &agents[..] else {
        unreachable!("three were started");
    };
    until("the agent to be declared down", 2 * SOON, || {
        Ok(second.members()? == ["n2", "n3"] && third.members()? == ["n2", "n3"])
    })?;
    let settings = NetworkSettings {
        mtu: Some(1_400),
        ..NetworkSettings::default()
    };
    let mut changed = call(third, &NetworkDetails::put("app", &settings))?;
    changed.warnings.clear();
    ensure!(changed.mtu == Some(1_400) && changed.id == app.id);
    until("the change to arrive", SOON, || {
        Ok(networks(second)? == [changed.clone()])
    })?;

    second.join_network(app.id.as_str())?;
    until("the network to be in use", SOON, || {
        Ok(third.peers(app.id.as_str())? == ["n2"])
    })?;
    let (status, reason) = refused(third, &NetworkDetails::remove("app"))?;
    let expected = "the network is in use by host n2, service web";
    ensure!(status == 409 && reason == expected, "{reason}");
    call(third, &ServiceDetails::remove("app", "web"))?;
    second.ok(&format!("/leavenetwork?nid={}", app.id))?;
    until("the network to be removed", SOON, || {
        Ok(call(third, &NetworkDetails::remove("app")).is_ok())
    })?;
    until("the removal to arrive", SOON, || {
        Ok(networks(second)?.is_empty())
    })?;
    Ok(())
}

#[test]
fn internal_is_neither_dropped_nor_ignored() -> Result<()> {
    let agent = Agent::start::<&str>("n1", &[])?;
    let internal = network(json!({"name": "app", "internal": true}))?;
    call(&agent, &internal.create())?;
    let put = |body: Value| {
        let path = "/v1/definitions/networks/app";
        let reply = Connection::open(agent.diagnostic)?.send("PUT", path, &body.to_string())?;
        anyhow::Ok(serde_json::from_str::<NetworkDetails>(&reply.body)?)
    };
    ensure!(put(json!({"mtu": 1300}))?.internal);
    ensure!(!put(json!({"internal": false}))?.internal);
    let (status, reason) = refused(&agent, &internal.create())?;
    ensure!(status == 409 && reason.contains("not internal"), "{reason}");
    Ok(())
}

#[test]
fn definitions_survive_a_stop_of_all_agents() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let start = |number: usize, join: &[String]| {
        let state = format!("--state-dir={}", state(dir.path(), number));
        Agent::start(&format!("n{number}"), &[&[state][..], join].concat())
    };
    let first = start(1, &[])?;
    let second = start(2, &[format!("--join={}", first.gossip)])?;
    until("the agents to know each other", SOON, || {
        Ok(first.members()?.len() == 2 && second.members()?.len() == 2)
    })?;
    let app = create_app(&first)?;
    until("the other agent to store the network", SOON, || {
        Ok(networks(&second)? == [app.clone()])
    })?;
    for mut agent in [first, second] {
        agent.process.signal(Signal::TERM)?;
        ensure!(agent.process.exit_code()? == Some(0));
    }
    for number in 1..=2 {
        let agent = start(number, &[])?;
        ensure!(networks(&agent)? == [app.clone()], "agent {number}");
    }
    Ok(())
}

#[test]
fn export_prints_nothing_without_the_definitions_of_the_cluster() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let export = |agent: &Agent| {
        let args = ["export", "--agent", &agent.diagnostic.to_string()];
        let output = Command::new(binary()?).args(args).output()?;
        anyhow::Ok((output.status.code(), String::from_utf8(output.stdout)?))
    };
    let stored = [format!("--state-dir={}", state(dir.path(), 1))];
    let mut first = Agent::start("n1", &stored)?;
    ensure!(export(&first)?.0 == Some(0));
    call(&first, &network(json!({"name": "app"}))?.create())?;
    let whole = export(&first)?;
    first.process.signal(Signal::STOP)?;
    let second = Agent::start("n2", &[format!("--join={}", first.gossip)])?;
    assert_eq!(export(&second)?, (Some(3), String::new()));
    first.process.signal(Signal::CONT)?;
    until(
        "the definitions",
        2 * SOON,
        || Ok(export(&second)? == whole),
    )?;

    // The last host of a cluster is where a backup is needed most.
    second.process.signal(Signal::STOP)?;
    first.process.signal(Signal::KILL)?;
    first.process.exit_code()?;
    assert_eq!(export(&Agent::start("n1", &stored)?)?, whole);
    Ok(())
}

pub(crate) fn state(dir: &Path, number: usize) -> String {
    let dir = dir.join(number.to_string());
    dir.to_string_lossy().into_owned()
}

#[test]
fn networks_are_managed_on_the_command_line() -> Result<()> {
    let agent = Agent::start::<&str>("n1", &[])?;
    let addr = agent.diagnostic.to_string();
    let run = |args: &[&str]| -> Result<(Option<i32>, String)> {
        let mut command = Command::new(binary()?);
        let output = command
            .arg("network")
            .args(args)
            .args(["--agent", &addr])
            .output()?;
        let text = [output.stdout, output.stderr].concat();
        Ok((output.status.code(), String::from_utf8(text)?))
    };
    let (code, id) = run(&["create", "app", "--subnet", "10.9.0.0/24", "--label", "a=b"])?;
    ensure!(code == Some(0), "{id}");
    ensure!(
        run(&["create", "app"])? == (Some(0), id.clone()),
        "not the same"
    );
    let (_, list) = run(&["ls"])?;
    ensure!(
        list.contains("10.9.0.0/24") && list.contains(id.trim()),
        "{list}"
    );
    let (_, shown) = run(&["inspect", "app", "-o", "json"])?;
    let shown: Vec<NetworkDetails> = serde_json::from_str(&shown)?;
    ensure!(shown == networks(&agent)?);
    let refused = (Some(1), "networkdb: network db is not defined\n".to_owned());
    ensure!(run(&["rm", "app", "db"])? == (refused.0, format!("app\n{}", refused.1)));
    ensure!(networks(&agent)?.is_empty());
    let (code, usage) = run(&[
        "create",
        "x",
        "--subnet",
        "10.1.0.0/24",
        "--subnet",
        "10.2.0.0/24",
    ])?;
    ensure!(
        code == Some(2) && usage.contains("one subnet of each address family"),
        "{usage}"
    );
    Ok(())
}

#[test]
fn address_options_are_set_and_shown_on_the_command_line() -> Result<()> {
    let agent = Agent::start::<&str>("n1", &[])?;
    let run = |line: &str| -> Result<(Option<i32>, String)> {
        let mut command = Command::new(binary()?);
        command.arg("network").args(line.split(' '));
        let output = command
            .arg(format!("--agent={}", agent.diagnostic))
            .output()?;
        let text = [output.stdout, output.stderr].concat();
        Ok((output.status.code(), String::from_utf8(text)?))
    };
    let create = "create app --subnet 10.9.0.0/24 --ip-range 10.9.0.128/25 --gateway 10.9.0.254 --aux-address a=10.9.0.130,b=10.9.0.5";
    let created = run(create)?;
    ensure!(
        created.0 == Some(0) && run(create)? == created,
        "{created:?}"
    );
    let (_, shown) = run("inspect app")?;
    let lines = "IP range: 10.9.0.128/25\n  gateway:  10.9.0.254\n  aux:      a=10.9.0.130\n  aux:      b=10.9.0.5\n";
    ensure!(shown.contains(lines), "{shown}");
    let shown: Value = serde_json::from_str(&run("inspect app -o json")?.1)?;
    ensure!(shown[0]["ip_ranges"] == json!(["10.9.0.128/25"]), "{shown}");
    for (flags, code, reason) in [
        (
            "app --subnet 10.9.0.0/24 --gateway 10.9.0.2",
            1,
            "exists with other",
        ),
        (
            "x --subnet 10.8.0.0/24 --ip-range 10.7.0.0/25",
            1,
            "not within a subnet",
        ),
        (
            "x --subnet 10.8.0.0/24 --gateway 10.8.0.2 -d bridge",
            1,
            "driver overlay",
        ),
        ("host", 1, "the name host is reserved"),
        ("x --ip-range 10.8.0.0/25", 2, "--subnet"),
        (
            "x --subnet 10.8.0.0/24 --ip-range 10.8.0.0",
            2,
            "prefix length",
        ),
        (
            "x --subnet 10.8.0.0/24 --aux-address 10.8.0.5",
            2,
            "NAME=IP",
        ),
        (
            "x --subnet 10.8.0.0/24 --aux-address a=10.8.0.5,a=10.8.0.6",
            2,
            "twice",
        ),
    ] {
        let refused = run(&format!("create {flags}"))?;
        ensure!(
            refused.0 == Some(code) && refused.1.contains(reason),
            "{refused:?}"
        );
    }
    Ok(())
}

#[test]
fn hosts_publish_their_versions() -> Result<()> {
    let agents = Agent::start_chain::<&str>(2, &[])?;
    let version = String::from_utf8(Command::new(binary()?).arg("--version").output()?.stdout)?;
    until("the records of both hosts", SOON, || {
        let mut hosts = call(&agents[0], &Hosts::get())?.hosts;
        hosts.retain(|it| it.name.is_some() && it.capabilities.contains("addresses"));
        hosts.retain(|it| it.up && version.trim_end().ends_with(&format!(" {}", it.version)));
        Ok(hosts.len() == 2)
    })?;
    Ok(())
}
