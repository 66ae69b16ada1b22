//! `networkdb support`: contents of the archive, the overlap it flags, and the secrets it leaves out.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flate2::read::GzDecoder;
use lab::e2e::agent::Agent;
use lab::e2e::process::{SOON, binary, until, write_key_file};
use lab::overlay::endpoint_record;
use serde_json::json;

/// Exit code, stdout and stderr of `networkdb support`.
type Outcome = (Option<i32>, String, String);

/// Files of an archive by their path below its top directory.
type Files = BTreeMap<String, Vec<u8>>;

#[test]
fn archive_flags_an_overlap_and_redacts_values() -> Result<()> {
    // The network's name must not lead out of the archive's directory.
    let table = ("../net 1", "endpoint_table");
    let value = |key: &str| -> Result<String> {
        let record = endpoint_record(&format!("name-of-{key}"), [10, 99, 7, 5].into());
        Ok(String::from_utf8(record.encode())?)
    };
    let agent = Agent::start::<&str>("n1", &[])?;
    agent.join_network(table.0)?;
    for key in ["first", "second"] {
        agent.create(table, key, &value(key)?)?;
    }
    let dir = tempfile::tempdir()?;
    let flag = r#"FLAG address: network "../net 1": endpoint_table: keys "first", "second" have one endpoint_ip"#;
    until("the address to be found", SOON, || {
        Ok(agent.get("/v1/status")?.contains("have one endpoint_ip"))
    })?;
    let entries = "agent/networks/..%2Fnet%201/tables/endpoint_table.jsonl";

    let (code, stdout, _) = support(agent.diagnostic, &dir.path().join("full.tar.gz"), &[])?;
    ensure!(code == Some(1) && stdout.contains(flag), "{stdout}");
    let files = unpack(&dir.path().join("full.tar.gz"), "full")?;
    for file in ["agent/members.json", "agent/log.txt", "host/links.txt"] {
        ensure!(files.contains_key(file), "no {file}");
    }
    ensure!(text(&files, entries)?.contains(&STANDARD.encode(value("first")?)));

    let redacted = dir.path().join("redacted.tar.gz");
    let (code, stdout, _) = support(agent.diagnostic, &redacted, &["--redact"])?;
    ensure!(
        code == Some(1) && stdout.contains("FLAG address"),
        "{stdout}"
    );
    let mut secrets = vec![b"10.99.7.5".to_vec(), b"name-of-".to_vec()];
    for key in ["first", "second"] {
        secrets.extend(encodings(value(key)?.as_bytes()));
    }
    let files = unpack(&redacted, "redacted")?;
    ensure!(text(&files, entries)?.contains("\"value_bytes\""));
    contains_none(&files, &secrets)
}

#[test]
fn archive_has_what_users_have_written_only_on_request() -> Result<()> {
    let agent = Agent::start("n1", &["--log-level", "debug"])?;
    agent.join_network("shop")?;
    let [key, value] = ["key-of-a-user", "value-of-a-user"];
    // A user can also write to a table that has the name of one of the agent's.
    for table in ["config", "definition", "discovery"] {
        agent.create(("shop", table), key, value)?;
    }
    agent.get(&format!("/v1/networks/shop/tables/config/entries/{key}"))?;
    agent.get(&format!(
        "/v1/networks/shop/tables/config/entries?prefix={key}"
    ))?;
    let dir = tempfile::tempdir()?;
    let archive = |name: &str, flags: &[&str]| {
        let path = dir.path().join(format!("{name}.tar.gz"));
        support(agent.diagnostic, &path, flags)?;
        unpack(&path, name)
    };
    let entries = "agent/networks/shop/tables/config.jsonl";
    let secrets = [key, value].map(|it| encodings(it.as_bytes())).concat();
    for files in [archive("plain", &[])?, archive("redacted", &["--redact"])?] {
        contains_none(&files, &secrets)?;
        ensure!(text(&files, entries)?.contains("\"value_bytes\":15"));
        ensure!(text(&files, "agent/log.txt")?.contains("/tables/config/entries/<omitted>"));
    }
    let files = archive("all", &["--user-data"])?;
    ensure!(text(&files, entries)?.contains(&STANDARD.encode(value)));
    ensure!(text(&files, "agent/log.txt")?.contains(key));
    Ok(())
}

#[test]
fn host_is_collected_without_an_agent() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("case.tar.gz");
    // Only root can listen on this port, so no server does.
    let (code, stdout, _) = support(([127, 0, 0, 1], 1).into(), &path, &[])?;
    ensure!(
        code == Some(3) && stdout.contains("INFO the agent did not respond"),
        "{stdout}"
    );
    let files = unpack(&path, "case")?;
    ensure!(files.contains_key("host/links.txt"));
    ensure!(!files.keys().any(|file| file.starts_with("agent/")));
    Ok(())
}

#[test]
fn archive_contains_no_key_and_no_token() -> Result<()> {
    const TOKEN: &str = "token-of-the-night-shift";
    let dir = tempfile::tempdir()?;
    let [keys, tokens, config, output] =
        ["keys", "tokens", "agent.json", "case.tar.gz"].map(|name| dir.path().join(name));
    write_key_file(&keys)?;
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&tokens)?;
    file.write_all(format!("{TOKEN}\n").as_bytes())?;
    let settings = json!({"key-file": keys, "diagnostic-token-file": tokens, "log-level": "trace"});
    fs::write(&config, settings.to_string())?;
    let [config, tokens] = [&config, &tokens].map(|path| path.to_string_lossy().into_owned());
    let agent = Agent::start("n1", &["--config", &config, "--network", "net1"])?;

    let flags = ["--token-file", &tokens, "--config", &config];
    let (_, stdout, stderr) = support(agent.diagnostic, &output, &flags)?;
    ensure!(!stdout.contains("INFO GET "), "{stdout}");
    let mut files = unpack(&output, "case")?;
    for file in ["agent/config.json", "config-file.json"] {
        ensure!(
            text(&files, file)?.contains(&*keys.to_string_lossy()),
            "{file}"
        );
    }
    files.insert("output".to_owned(), (stdout + &stderr).into_bytes());
    let key = fs::read_to_string(&keys)?;
    let key = key.lines().last().context("a key")?;
    let secrets = [TOKEN.as_bytes(), &STANDARD.decode(key)?, key.as_bytes()];
    contains_none(&files, &secrets.map(encodings).concat())
}

fn support(agent: SocketAddr, output: &Path, flags: &[&str]) -> Result<Outcome> {
    let output = Command::new(binary()?)
        .args(["support", "--agent", &agent.to_string(), "-o"])
        .arg(output)
        .args(flags)
        .stdin(Stdio::null())
        .output()?;
    let [stdout, stderr] = [output.stdout, output.stderr].map(String::from_utf8);
    Ok((output.status.code(), stdout?, stderr?))
}

/// Reads an archive and checks that all its files are in the directory `top`.
fn unpack(path: &Path, top: &str) -> Result<Files> {
    let mut files = Files::new();
    for entry in tar::Archive::new(GzDecoder::new(File::open(path)?)).entries()? {
        let mut entry = entry?;
        let name = entry.path()?.to_string_lossy().into_owned();
        let below = name.strip_prefix(&format!("{top}/"));
        let below = below.with_context(|| format!("{name} is not in {top}"))?;
        ensure!(!name.split('/').any(|part| part == ".."), "{name}");
        let mut bytes = Vec::new();
        entry.read_to_end(&mut bytes)?;
        files.insert(below.to_owned(), bytes);
    }
    Ok(files)
}

fn text<'a>(files: &'a Files, file: &str) -> Result<&'a str> {
    let bytes = files.get(file).with_context(|| format!("no {file}"))?;
    Ok(std::str::from_utf8(bytes)?)
}

/// Returns bytes unchanged, in hex (upper and lower case) and in base64.
fn encodings(bytes: &[u8]) -> Vec<Vec<u8>> {
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let base64 = STANDARD.encode(bytes);
    vec![
        bytes.to_vec(),
        hex.to_uppercase().into_bytes(),
        hex.into_bytes(),
        base64.trim_end_matches('=').into(),
    ]
}

/// Checks that neither the name nor the contents of any file contain a secret.
fn contains_none(files: &Files, secrets: &[Vec<u8>]) -> Result<()> {
    for (file, bytes) in files {
        for secret in secrets {
            let is_in = |bytes: &[u8]| bytes.windows(secret.len()).any(|part| part == secret);
            let shown = String::from_utf8_lossy(secret);
            ensure!(
                !is_in(bytes) && !is_in(file.as_bytes()),
                "{shown} is in {file}"
            );
        }
    }
    Ok(())
}
