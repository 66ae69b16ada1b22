//! Makes random updates, valid and not, through each way into the agent, and compares each with its dry run.
//!
//! * A dry run changes nothing, and predicts whether the update is refused and what it leaves.
//! * A refused update changes nothing, and an accepted one is a single write.
//! * A small model, which shares no code with the agent, says which updates are valid.
//!
//! `SEED` selects other updates.

use anyhow::{Context as _, Result, ensure};
use daemon::api::networks::NetworkRequest;
use lab::e2e::http::Connection;
use libnetwork::engine::Settings;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use crate::records::{Host, Records};

const NETWORKS: &str = "/v1/definitions/networks";
const SERVICES: &str = "/v1/definitions/services";

/// The answer to an accepted command, or the reason for its refusal.
type Outcome = Result<Value, String>;

/// A command. The argument is true for its dry run.
type Command<'a> = &'a dyn Fn(bool) -> Result<Outcome>;

fn seeded() -> Result<StdRng> {
    let seed = std::env::var("SEED").map_or(Ok(1), |it| it.parse())?;
    Ok(StdRng::seed_from_u64(seed))
}

/// Returns an object with about a third of the members of `choices`. Each has one of the values that are listed for it.
fn some_of(choices: &Value, rng: &mut StdRng) -> Value {
    let mut chosen = json!({});
    for (name, values) in choices.as_object().into_iter().flatten() {
        let values = values.as_array().map_or(&[][..], Vec::as_slice);
        if rng.random_ratio(1, 3) {
            chosen[name] = values[rng.random_range(..values.len())].clone();
        }
    }
    chosen
}

/// Returns an object with the members of `patch` in place of its own.
fn overlaid(object: &Value, patch: &Value) -> Value {
    let mut result = object.clone();
    for (name, value) in patch.as_object().into_iter().flatten() {
        result[name] = value.clone();
    }
    result
}

/// Returns a value as a flag or a driver option has it.
fn word(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) => Vec::from_iter(items.iter().map(word)).join(","),
        Value::Object(labels) => format!("a={}", word(&labels["a"])),
        Value::Null | Value::Bool(_) | Value::Number(_) => value.to_string(),
    }
}

impl Host {
    fn send(&self, method: &str, target: &str, body: &Value) -> Result<Outcome> {
        let body = Some(body).filter(|it| !it.is_null()).map(Value::to_string);
        let mut connection = Connection::open(self.agent.diagnostic)?;
        let reply = connection.send(method, target, &body.unwrap_or_default())?;
        ensure!(![400, 404].contains(&reply.status), "{}", reply.body);
        let mut answer = serde_json::from_str(&reply.body).unwrap_or(json!({}));
        if reply.status >= 400 {
            return Ok(Err(word(&answer["detail"])));
        }
        answer
            .as_object_mut()
            .context("an object")?
            .remove("warnings");
        Ok(Ok(answer))
    }

    fn get(&self, path: &str) -> Result<Value> {
        self.send("GET", path, &Value::Null)?
            .map_err(anyhow::Error::msg)
    }

    /// Runs a command with JSON output. It has no dry run of its own, so the equal request stands in for that.
    fn flags(&self, words: &[String], dry: Option<Outcome>) -> Result<Outcome> {
        if let Some(outcome) = dry {
            return Ok(outcome);
        }
        let words = words.iter().map(String::as_str).chain(["-o", "json"]);
        Ok(match self.run(&Vec::from_iter(words))? {
            Ok(printed) => Ok(serde_json::from_str(&printed)?),
            Err(error) => Err(error),
        })
    }

    /// Applies a file. The answer has the lines that the dry run and the real one share.
    fn apply(&self, file: &Value, is_dry: bool) -> Result<Outcome> {
        let path = self.dir.path().join("file.json");
        std::fs::write(&path, file.to_string())?;
        let path = path.to_string_lossy();
        let words = ["apply", &path, "--dry-run"];
        let printed = self.run(&words[..2 + usize::from(is_dry)])?;
        Ok(printed.map(|text| {
            let lines = text.lines().filter(|it| !it.starts_with(' '));
            lines.map(|it| it.replace("would be ", "")).collect()
        }))
    }

    /// Runs a command after its dry run, and checks what holds for all commands. Returns true if it was accepted.
    fn compare(&self, tables: &[&'static str; 2], command: Command<'_>) -> Result<bool> {
        let before = self.records(tables)?;
        // The agent deletes old changes by itself, so only new and changed entries count.
        let written = || -> Result<Vec<&str>> {
            let after = self.records(tables)?.into_iter();
            let changed = after.filter(|(at, value)| before.get(at) != Some(value));
            Ok(changed.map(|((table, _), _)| table).collect())
        };
        let encrypted = |all: &Records| {
            let records = all.iter().filter(|((table, _), _)| *table == "networks");
            records
                .filter(|(_, it)| it.contains("\"encrypted\""))
                .count()
        };
        let planned = command(true)?;
        let outcome = command(false)?;
        let written = written()?;
        match (&planned, &outcome) {
            (Err(planned), Err(reason)) => {
                ensure!(written.is_empty(), "it has written {written:?}: {reason}");
                // The size of a change depends on the earlier ones that the agent has deleted meanwhile.
                let is_large = [planned, reason]
                    .iter()
                    .all(|it| it.contains("the limit is"));
                ensure!(
                    is_large || reason.contains(planned),
                    "{planned} became {reason}"
                );
            }
            (Ok(planned), Ok(result)) => {
                ensure!(
                    planned == result || *planned == json!({}),
                    "{planned} became {result}"
                );
                // A dry run that writes would add a change. An update that encrypts can leave two by itself.
                let changes = written.iter().filter(|it| **it == tables[1]).count();
                let has_encrypted = encrypted(&self.records(tables)?) > encrypted(&before);
                let is_one = written.len() == changes + 1
                    && (1..=1 + usize::from(has_encrypted)).contains(&changes);
                let is_idle = written.is_empty() && result[0] == "nothing to change";
                ensure!(is_one || is_idle, "it has written {written:?}");
            }
            _ => anyhow::bail!("{planned:?} became {outcome:?}"),
        }
        Ok(outcome.is_ok())
    }
}

/// The ways in which a definition is changed.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Way {
    Api,
    Flags,
    File,
    /// `PUT`, which has only the settings of the first release.
    Replace,
    /// A new network through the API.
    Create,
    /// A new network with the driver options of an engine.
    Engine,
}

fn network_choices() -> Value {
    json!({
        "mtu": [1300, 1400, 1450, 10, 70_000],
        // The record for the third label fits into a table, but its change does not.
        "labels": [{"a": "1"}, {"a": "2"}, {"a": "x".repeat(65_420)}, {"a": "3"}],
        "encrypted": [true],
        "multicast": [true, false],
        "discovery_prefixes": [["caddy"], ["a.", "b."], ["a b"]],
        "isolated": [true, "watch", false],
    })
}

/// Returns true if a network may have these settings.
fn is_valid_network(network: &Value) -> bool {
    let is_isolated = network["isolated"] == true || network["isolated"] == "watch";
    network["mtu"]
        .as_u64()
        .is_none_or(|it| (68..=65_535).contains(&it))
        && network["labels"].to_string().len() < 1_000
        && network["discovery_prefixes"] != json!(["a b"])
        && !(is_isolated && network["multicast"] == true)
}

/// Returns the request that a plugin makes for a network with driver options, or why it refuses them.
fn request_of_engine(name: &str, wanted: &Value) -> Result<Outcome> {
    let mut settings = Settings::default();
    settings.mtu = serde_json::from_value(wanted["mtu"].clone())?;
    settings.labels = serde_json::from_value(wanted["labels"].clone()).unwrap_or_default();
    settings.options.encrypted = wanted["encrypted"] == true;
    for (key, option) in [
        ("multicast", "multicast"),
        ("isolated", "isolated"),
        ("discovery_prefixes", "discovery-prefix"),
    ] {
        let value = wanted.get(key).map(word);
        if let Some(Err(error)) = value.map(|it| settings.options.read_feature(option, &it)) {
            return Ok(Err(error));
        }
    }
    let draft = settings.draft(name.to_owned().try_into()?, None);
    Ok(Ok(json!(NetworkRequest::from(draft))))
}

/// Gives a network the settings of a patch in one way. `after` has all settings that it should have then.
fn write_network(
    host: &Host,
    way: Way,
    (patch, after): (&Value, &Value),
    is_dry: bool,
) -> Result<Outcome> {
    let name = word(&after["name"]);
    let path = format!("{NETWORKS}/{name}?dry_run={is_dry}");
    let create = |request: &Value| match is_dry {
        true => host.send("POST", "/v1/definitions/check-network", request),
        false => host.send("POST", NETWORKS, request),
    };
    match way {
        Way::Api => host.send("PATCH", &path, patch),
        Way::Replace => {
            let labels = after.get("labels").cloned().unwrap_or(json!({}));
            host.send(
                "PUT",
                &path,
                &json!({"mtu": after["mtu"], "labels": labels}),
            )
        }
        Way::File => host.apply(&json!({"networks": [after]}), is_dry),
        Way::Flags => {
            let mut words = Vec::from(["network", "update", &name].map(str::to_owned));
            for (key, value) in patch.as_object().into_iter().flatten() {
                words.push(match key.as_str() {
                    "encrypted" => "--encrypted".to_owned(),
                    "labels" => format!("--label={}", word(value)),
                    "discovery_prefixes" => format!("--discovery-prefix={}", word(value)),
                    key => format!("--{key}={}", word(value)),
                });
            }
            let dry = is_dry.then(|| host.send("PATCH", &path, patch));
            host.flags(&words, dry.transpose()?)
        }
        Way::Create => create(after),
        Way::Engine => {
            request_of_engine(&name, after)?.map_or_else(|it| Ok(Err(it)), |it| create(&it))
        }
    }
}

/// Fails unless the API shows all `wanted` settings. It omits some that are false.
fn ensure_shown(shown: &Value, wanted: &Value) -> Result<()> {
    for (key, value) in wanted.as_object().into_iter().flatten() {
        let is_omitted = *value == false && shown[key].is_null();
        ensure!(
            shown[key] == *value || is_omitted,
            "{key} is not {value}: {shown}"
        );
    }
    Ok(())
}

#[test]
fn network_updates_do_what_their_dry_runs_say() -> Result<()> {
    use Way::{Api, Create, Engine, File, Flags, Replace};
    let host = Host::start()?;
    let mut rng = seeded()?;
    let mut held = json!({"name": "first"});
    ensure!(host.send("POST", NETWORKS, &held)?.is_ok());
    let mut seen = std::collections::BTreeSet::new();
    let ways = [
        Api, Flags, File, Replace, Flags, File, Api, Create, Api, File, Flags, Engine,
    ];
    for (step, way) in ways.into_iter().cycle().take(144).enumerate() {
        let mut patch = some_of(&network_choices(), &mut rng);
        if way == Replace
            && let Some(patch) = patch.as_object_mut()
        {
            patch.retain(|key, _| ["mtu", "labels"].contains(&key.as_str()));
        }
        let new = json!({"name": format!("n{step}")});
        let after = overlaid(if way >= Create { &new } else { &held }, &patch);
        let about = || format!("step {step}, {way:?}: {:.300} on {held}", patch.to_string());
        let command = |is_dry| write_network(&host, way, (&patch, &after), is_dry);
        let is_accepted = host
            .compare(&["networks", "network-changes"], &command)
            .with_context(about)?;
        ensure!(is_accepted == is_valid_network(&after), "{}", about());
        seen.insert((way, is_accepted));
        if is_accepted {
            held = after;
        }
        ensure_shown(
            &host.get(&format!("{NETWORKS}/{}", word(&held["name"])))?,
            &held,
        )?;
    }
    ensure!(
        seen.len() == 12,
        "a way was never accepted, or never refused: {seen:?}"
    );
    Ok(())
}

/// Gives the service `web` some settings in one way. They are in the form of a file.
fn write_service(host: &Host, way: Way, after: &Value, is_dry: bool) -> Result<Outcome> {
    let mut change = daemon::api::services::ServiceChange::default();
    change.set_ports(word(&after["ports"]).parse()?);
    change.aliases = serde_json::from_value(after["aliases"].clone())?;
    change.check = Some(serde_json::from_value(after["check"].clone())?);
    change.near = after["scheduler"] == "near";
    change.scheduler = serde_json::from_value(after["scheduler"].clone()).ok();
    let path = format!("{SERVICES}/app/web?dry_run={is_dry}");
    let request = || host.send("PUT", &path, &json!(change));
    if way == Way::File {
        return host.apply(&json!({"services": [after]}), is_dry);
    } else if way == Way::Api {
        return request();
    }
    let mut words = Vec::from(["service", "update", "web"].map(str::to_owned));
    for (flag, key) in [
        ("publish", "ports"),
        ("check", "check"),
        ("scheduler", "scheduler"),
    ] {
        words.push(format!("--{flag}={}", word(&after[key])));
    }
    let held = host.get(&format!("{SERVICES}/app/web"))?;
    if held["aliases"] != after["aliases"] {
        words.push(format!("--alias-rm={}", word(&held["aliases"])));
        words.push(format!("--alias-add={}", word(&after["aliases"])));
    }
    host.flags(&words, is_dry.then(request).transpose()?)
}

#[test]
fn service_updates_do_what_their_dry_runs_say() -> Result<()> {
    let host = Host::start()?;
    let mut rng = seeded()?;
    let mut held = json!({"name": "web", "network": "app", "ports": ["80:80"], "aliases": ["a"], "check": "tcp:80", "scheduler": "rr"});
    let other = json!({"name": "db", "network": "app", "ports": ["5432:5432"]});
    let file = json!({"networks": [{"name": "app"}], "services": [held, other]});
    ensure!(host.apply(&file, false)?.is_ok());
    let invalid = [json!(["81:81", "5432:80"]), json!(["[fd00::1]:81:80"])];
    let choices = json!({
        "ports": [["81:80"], ["127.0.0.1:82:80", "83:80/udp"], ["1000-2000:1000-2000"], invalid[0], invalid[1]],
        "aliases": [["a"], ["b", "c"]],
        "check": ["tcp:80", "http:80/health"],
        "scheduler": ["rr", "sh", "near"],
    });
    let mut seen = std::collections::BTreeSet::new();
    let ways = [Way::Api, Way::Flags, Way::File];
    for (step, way) in ways.into_iter().cycle().take(75).enumerate() {
        let patch = overlaid(&some_of(&choices, &mut rng), &some_of(&choices, &mut rng));
        let after = overlaid(&held, &patch);
        let about = || format!("step {step}, {way:?}: {patch} on {held}");
        let command = |is_dry| write_service(&host, way, &after, is_dry);
        let is_accepted = host
            .compare(&["services", "service-changes"], &command)
            .with_context(about)?;
        ensure!(
            is_accepted != invalid.contains(&after["ports"]),
            "{}",
            about()
        );
        seen.insert((way, is_accepted));
        if is_accepted {
            held = after;
        }
        let left = host.apply(&json!({"services": [held]}), true)?;
        ensure!(
            left == Ok(json!(["nothing to change"])),
            "step {step}: {left:?}"
        );
    }
    ensure!(
        seen.len() == 6,
        "a way was never accepted, or never refused: {seen:?}"
    );
    Ok(())
}
