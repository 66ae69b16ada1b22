//! Adds Docker's view of its networks to the archive, and checks Docker's overlay networks as `ssd` does.
//!
//! Containers, services and tasks are left out: their environment often has secrets.

use std::os::unix::net::UnixStream;

use anyhow::Result;
use daemon::engines::swarm_overlays::{self, SOCKET};
use daemon::text::names;
use diagnostic::{Client, ServerAddr, UNRESERVED};
use libnetwork::fault::shown;
use percent_encoding::utf8_percent_encode;
use serde_json::Value;

use super::archive::Archive;
use super::summary::Facts;
use super::user_data::{Detail, clean_json};
use super::{piece, progress};

/// Adds Docker's networks and the check of its overlays to the archive. Does nothing on a host without Docker.
pub(super) async fn add(archive: &mut Archive, facts: &mut Facts, detail: Detail) -> Result<()> {
    let redact = detail == Detail::Redacted;
    if UnixStream::connect(SOCKET).is_err() {
        return Ok(());
    }
    progress(&format!("reading Docker at {SOCKET}"));
    store("version", "/version", archive, facts, detail).await?;
    let Some(networks) = store("networks", "/networks", archive, facts, detail).await? else {
        return Ok(());
    };
    for network in networks.as_array().into_iter().flatten() {
        let [name, id] = ["Name", "Id"].map(|key| network[key].as_str().unwrap_or_default());
        let file = format!("networks/{}", names::file(&format!("{name}-{id:.12}")));
        let target = format!(
            "/networks/{}?verbose={}",
            utf8_percent_encode(id, UNRESERVED),
            !redact
        );
        store(&file, &target, archive, facts, detail).await?;
    }
    if let Err(error) = check_overlays(archive, facts, redact).await {
        facts
            .unanswered
            .push(("the overlays of Docker".to_owned(), format!("{error:#}")));
    }
    Ok(())
}

/// Stores a response of Docker and returns it. The raw JSON is stored, so that the JSON members which the client
/// library bollard does not know are kept.
async fn store(
    file: &str,
    target: &str,
    archive: &mut Archive,
    facts: &mut Facts,
    detail: Detail,
) -> Result<Option<Value>> {
    let client = Client::new(ServerAddr::Unix(SOCKET.into()));
    let source = format!("Docker {target}");
    let answer = client.get(target).await.map_err(anyhow::Error::from);
    match answer.and_then(|it| Ok(serde_json::from_slice::<Value>(&it.body)?)) {
        Ok(mut value) => {
            if detail != Detail::UserData {
                clean_json(&mut value);
            }
            archive.add(&piece(
                &format!("docker/{file}.json"),
                &source,
                format!("{value:#}\n"),
            ))?;
            Ok(Some(value))
        }
        Err(error) => {
            facts.unanswered.push((source, format!("{error:#}")));
            Ok(None)
        }
    }
}

async fn check_overlays(archive: &mut Archive, facts: &mut Facts, redact: bool) -> Result<()> {
    let docker = swarm_overlays::connect()?;
    let networks = swarm_overlays::list(&docker).await?;
    for report in swarm_overlays::check(&docker, &networks).await? {
        let findings = &mut facts.of_docker;
        let subject = format!("overlay {} of Docker", shown(&report.network));
        facts.cut.extend(
            report
                .unchecked
                .iter()
                .map(|it| format!("{subject}: not checked: {it}")),
        );
        if redact {
            let count = report.differences.len();
            findings.extend(
                (count > 0).then(|| format!("{subject} has {count} differences; ssd lists them")),
            );
            continue;
        }
        for it in &report.differences {
            let service = it
                .service
                .as_ref()
                .map_or(String::new(), |name| format!("service {name}: "));
            findings.push(format!(
                "{subject}: {service}{}; run: {}",
                it.text, it.repair
            ));
        }
        let path = format!("docker/ssd/{}.json", names::file(&report.network));
        archive.add(&piece(
            &path,
            "ssd --json",
            serde_json::to_string_pretty(&report)?,
        ))?;
    }
    Ok(())
}
