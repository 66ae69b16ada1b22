//! Finds the name, the labels and the image of a container that `ctr` or `nerdctl` has started. These programs pass
//! none of those facts to a plugin.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use daemon::api::plugins::Image;
use daemon::engines::podman::network::or_default;
use libnetwork::model::services::image::ImageLabels;
use serde::Deserialize;
use serde_json::Value;
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::time::timeout;

use super::request::Target;

/// Longest wait for all answers of containerd.
const ANSWER_MAX: Duration = Duration::from_secs(30);

/// Socket of containerd, unless `CONTAINERD_ADDRESS` names another socket.
const SOCKET: &str = "/run/containerd/containerd.sock";

/// Fragments of the errors with which `ctr` says that an object does not exist, or that its name is invalid.
const ABSENT: [&str; 2] = ["not found", "invalid argument"];

/// Label in which `nerdctl` stores the container's name.
const NAME: &str = "nerdctl/name";

/// A container of containerd.
#[derive(Debug, Default, Deserialize)]
pub(super) struct Described {
    #[serde(rename = "ID")]
    pub(super) name: Option<String>,
    #[serde(default, rename = "Labels", deserialize_with = "or_default")]
    pub(super) labels: BTreeMap<String, String>,
    #[serde(default, rename = "Image")]
    image_name: String,
    #[serde(rename = "CreatedAt")]
    created: Option<String>,
    /// The container's image, if the container may have inherited service labels from it.
    #[serde(skip)]
    pub(super) image: Option<Image>,
}

/// Describes the container of a request. The description is empty for other runtimes.
///
/// Fails if containerd runs but gives no answer. Otherwise the container would lack its name and its services for as
/// long as it runs.
pub(super) async fn describe(target: &Target) -> Result<Described> {
    // `ctr` and `nerdctl` pass a namespace path in `/proc`, so any other path comes from another runtime.
    if !target.namespace.starts_with("/proc") || !is_running().await {
        return Ok(Described::default());
    }
    let found = timeout(ANSWER_MAX, find(&target.container)).await;
    let found = found.ok().context("timed out").flatten();
    found.context("containerd does not describe the container")
}

/// Returns false if nothing listens on containerd's socket. `ctr` would block in that case.
async fn is_running() -> bool {
    let socket = std::env::var("CONTAINERD_ADDRESS").unwrap_or_else(|_| SOCKET.to_owned());
    let connected = UnixStream::connect(socket.trim_start_matches("unix://")).await;
    !connected
        .is_err_and(|it| [ErrorKind::NotFound, ErrorKind::ConnectionRefused].contains(&it.kind()))
}

/// Describes the container with the id `NAMESPACE-CONTAINER`. Tries each dash as the separator, because both parts can
/// contain dashes.
async fn find(id: &str) -> Result<Described> {
    for (at, _) in id.match_indices('-') {
        let Some(output) = ctr(&id[..at], &["containers", "info", "--", &id[at + 1..]]).await?
        else {
            continue;
        };
        let mut found: Described = serde_json::from_slice(&output)?;
        if !found.image_name.is_empty() && ImageLabels::Applied.needs_image(&found.labels) {
            let mut image = Image::default();
            image.labels = labels_of(&id[..at], &found.image_name).await;
            image.name.clone_from(&found.image_name);
            image.used_since = found.created.take();
            found.image = Some(image);
        }
        found.name = found.labels.remove(NAME).or(found.name);
        return Ok(found);
    }
    Ok(Described::default())
}

/// Returns the service labels that an image has on any platform that this host has pulled; `None` if the labels are
/// unknown.
async fn labels_of(namespace: &str, image: &str) -> Option<BTreeMap<String, String>> {
    let listed = ctr(namespace, &["images", "list", &format!("name=={image:?}")])
        .await
        .ok()??;
    let digest = str::from_utf8(&listed)
        .ok()?
        .lines()
        .nth(1)?
        .split_whitespace()
        .nth(2)?;
    let mut unread = vec![digest.to_owned()];
    let mut all = None::<BTreeMap<_, _>>;
    while let Some(digest) = unread.pop() {
        // Skip missing content, which belongs to platforms that have not been pulled.
        let Some(content) = ctr(namespace, &["content", "get", "--", &digest])
            .await
            .ok()?
        else {
            continue;
        };
        let content: Value = serde_json::from_slice(&content).ok()?;
        let parts = content["manifests"]
            .as_array()
            .into_iter()
            .flatten()
            .chain([&content["config"]]);
        // Skip attestations, which are listed as manifests of an unknown platform.
        let parts = parts.filter(|it| it["platform"]["os"] != "unknown");
        unread.extend(parts.filter_map(|it| Some(it["digest"].as_str()?.to_owned())));
        if member(&content, "rootfs").next().is_some() {
            let labels = member(&content, "config")
                .flat_map(|it| member(it, "labels"))
                .filter_map(Value::as_object)
                .flatten();
            let labels = labels.filter(|(key, _)| ImageLabels::matters(key));
            all.get_or_insert_default().extend(
                labels.filter_map(|(key, it)| Some((key.clone(), it.as_str()?.to_owned()))),
            );
        }
    }
    all
}

/// Returns the members of a JSON object that are called `name`. Ignores case, as the programs that read images do.
fn member<'a>(object: &'a Value, name: &'a str) -> impl Iterator<Item = &'a Value> {
    let all = object.as_object().into_iter().flatten();
    all.filter(move |(key, _)| key.eq_ignore_ascii_case(name))
        .map(|(_, it)| it)
}

/// Runs `ctr`, and returns its output. Returns `None` if the object does not exist, or `ctr` is not installed.
async fn ctr(namespace: &str, args: &[&str]) -> Result<Option<Vec<u8>>> {
    let mut ctr = Command::new("ctr");
    let limit = format!("{}s", ANSWER_MAX.as_secs());
    ctr.args(["--connect-timeout", &limit, "--namespace", namespace])
        .args(args);
    let output = match ctr.stdin(Stdio::null()).kill_on_drop(true).output().await {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        output => output.context("cannot run ctr")?,
    };
    let status = output.status;
    let errors = String::from_utf8_lossy(&output.stderr);
    // The error is the last line, after any warnings.
    let error = errors.lines().last().unwrap_or_default();
    ensure!(
        status.success() || ABSENT.iter().any(|it| error.contains(it)),
        "{error:.300} ({status})"
    );
    Ok(status.success().then_some(output.stdout))
}
