//! Routes, JSON members and metrics.

use std::collections::BTreeSet;

use anyhow::Result;
use lab::e2e::agent::Agent;
use lab::e2e::process::{SOON, until};
use lab::hosts;
use lab::overlay::Overlay;
use serde_json::Value;

use crate::facts::{self, Facts};

/// Routes that `/help` may lack.
const PAGES: [&str; 3] = ["/metrics", "/ui", "/v1/openapi.json"];

/// Beginnings of the metrics that only an agent with a data path has.
const DATA_PATH: [&str; 2] = ["networkdb_datapath", "networkdb_service"];

#[test]
fn routes_and_their_members_remain() -> Result<()> {
    let agent = Agent::start("node", &["--network", "net"])?;
    let help = agent.get("/help")?;
    let routes = help.lines().filter(|line| line.starts_with('/'));
    let mut facts: Facts = routes.map(str::to_owned).collect();
    for page in PAGES {
        agent.get(page)?;
    }
    // `testkit/networkdb-test/tests/captures.rs` checks the answers of Docker's routes.
    let config = serde_json::from_str(&agent.get("/config")?)?;
    facts.extend(
        facts::leaves("/config ", &config)
            .into_iter()
            .map(|(path, _)| path),
    );
    let document: Value = serde_json::from_str(&agent.get("/v1/openapi.json")?)?;
    for (path, methods) in members(&document["paths"]) {
        for (method, operation) in members(methods) {
            let route = format!("{} {path}", method.to_uppercase());
            add_operation(&document, &route, operation, &mut facts);
        }
    }
    facts::check("routes.txt", &facts)
}

#[test]
fn metrics_remain() -> Result<()> {
    let agent = Agent::start("node", &["--network", "net"])?;
    agent.wait_attached("net")?;
    agent.create(("net", "table"), "key", "value")?;
    facts::check("metrics.txt", &metrics(&agent.get("/metrics")?))
}

#[test]
#[ignore = "needs root"]
fn as_root_metrics_of_the_data_path_remain() -> Result<()> {
    if hosts::is_skipped()? {
        return Ok(());
    }
    let config = r#"{"overlay-networks": {"net": {"segments": [{"vni": 4097, "subnets": ["10.0.1.0/24"]}]}}}"#;
    let name = format!("rel{}", std::process::id() % 10_000);
    let bed = Overlay::up(&name, 2, 186, config, &["--network", "net"])?;
    let _first = bed.container(1, "net", 11, &["10.0.1.0/24"])?;
    let _second = bed.container(2, "net", 12, &["10.0.1.0/24"])?;
    until("the first probe", SOON, || {
        let tunnels = bed.report(1, "net")?.tunnels.unwrap_or_default();
        Ok(tunnels.iter().any(|tunnel| tunnel.round_trip_ms.is_some()))
    })?;
    let mut checked = Ok(());
    // Some metrics exist only after the first comparison with the kernel.
    let waited = until("all metrics", SOON, || {
        let mut facts = metrics(&bed.get(1, "/metrics")?);
        facts.retain(|it| DATA_PATH.iter().any(|start| it.starts_with(start)));
        checked = facts::check("metrics-data-path.txt", &facts);
        Ok(checked.is_ok())
    });
    checked.and(waited.map(drop))
}

/// Returns the families with their types, and the names of their labels.
fn metrics(text: &str) -> Facts {
    let mut facts = Facts::new();
    for line in text.lines() {
        if let Some(family) = line.strip_prefix("# TYPE ") {
            facts.insert(family.to_owned());
        } else if let Some((name, labels)) = line.split_once('{').filter(|_| !line.starts_with('#'))
        {
            let pairs = labels.split("\",").filter_map(|it| it.split_once("=\""));
            for (label, value) in pairs {
                facts.insert(format!("{name} {label}"));
                // Alert rules name the values of these labels.
                if ["kind", "reason", "state"].contains(&label) {
                    let value = value.split('"').next().unwrap_or_default();
                    facts.insert(format!("{name} {label}={value}"));
                }
            }
        }
    }
    facts
}

/// Adds the parameters, bodies and status codes of an operation of OpenAPI.
fn add_operation(document: &Value, route: &str, operation: &Value, facts: &mut Facts) {
    facts.insert(route.to_owned());
    let mut schemas = Schemas {
        document,
        facts,
        is_request: true,
        open: BTreeSet::new(),
    };
    for parameter in list(&operation["parameters"]) {
        let name = format!("{} {}", text(&parameter["in"]), text(&parameter["name"]));
        schemas.add(&format!("{route} {name}"), &parameter["schema"]);
        if parameter["required"] == true {
            schemas.facts.insert(format!("{route} requires {name}"));
        }
    }
    for (media, body) in members(&operation["requestBody"]["content"]) {
        schemas.add(&format!("{route} request {media} "), &body["schema"]);
    }
    schemas.is_request = false;
    for (status, response) in members(&operation["responses"]) {
        let answer = format!("{route} {status}");
        for (media, body) in members(&response["content"]) {
            // All operations have the same problems.
            let of = if status.starts_with('2') {
                &answer
            } else {
                "error"
            };
            schemas.add(&format!("{of} {media} "), &body["schema"]);
        }
        let headers = members(&response["headers"]).map(|(name, _)| format!("{answer} {name}"));
        schemas.facts.extend(headers);
        schemas.facts.insert(answer);
    }
}

/// Turns schemas into facts. The names of schemas are left out, because no client sees them.
struct Schemas<'a> {
    document: &'a Value,
    facts: &'a mut Facts,
    is_request: bool,
    /// References that are being followed. A schema can contain itself.
    open: BTreeSet<&'a str>,
}

impl<'a> Schemas<'a> {
    fn add(&mut self, path: &str, schema: &'a Value) {
        if let Some(reference) = schema["$ref"].as_str()
            && self.open.insert(reference)
        {
            let found = self.document.pointer(reference.trim_start_matches('#'));
            self.add(path, found.expect("the document is complete"));
            self.open.remove(reference);
        }
        let types = list(&schema["type"]).chain([&schema["type"]]);
        for name in types.filter_map(Value::as_str).filter(|it| *it != "null") {
            self.facts.insert(format!("{path}: {name}"));
        }
        for value in list(&schema["enum"]) {
            self.facts.insert(format!("{path} = {value}"));
        }
        for name in list(&schema["required"]).map(text) {
            self.facts.insert(match self.is_request {
                true => format!("{path}: object requires {name}"),
                false => format!("{path}.{name} is always there"),
            });
        }
        for (name, member) in members(&schema["properties"]) {
            self.add(&format!("{path}.{name}"), member);
        }
        for (key, step) in [("items", "[]"), ("additionalProperties", ".*")] {
            if schema[key].is_object() {
                self.add(&format!("{path}{step}"), &schema[key]);
            }
        }
        for key in ["allOf", "anyOf", "oneOf"] {
            for part in list(&schema[key]) {
                self.add(path, part);
            }
        }
    }
}

fn members(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
