//! Finds the name, the labels and the image of a container of `ctr` or `nerdctl`. They pass none of these to a plugin.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;

use agent::api::plugins::Image;
use libnetwork::services::LABEL_PREFIX;
use serde::Deserialize;
use serde_json::Value;
use tokio::process::Command;
use tokio::time::timeout;

use super::request::Target;
use crate::engines::podman::network::or_default;

/// Longest wait for all answers of containerd.
const ANSWER_MAX: Duration = Duration::from_secs(10);

/// Label in which `nerdctl` has the name.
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
    /// Its image, if it may have labels for services from there.
    #[serde(skip)]
    pub(super) image: Option<Image>,
}

/// Describes the container of a request. The description is empty for other runtimes.
pub(super) async fn describe(target: &Target) -> Described {
    // Those programs pass the namespace of a process, and the id `NAMESPACE-CONTAINER`. Both parts can contain the separator.
    let id = &target.container;
    let splits = id
        .match_indices('-')
        .filter(|_| target.namespace.starts_with("/proc"));
    let find = async {
        for (at, _) in splits {
            let Some(output) = ctr(&id[..at], &["containers", "info", "--", &id[at + 1..]]).await
            else {
                continue;
            };
            let mut found: Described = serde_json::from_slice(&output).ok()?;
            if !found.image_name.is_empty()
                && found.labels.keys().any(|it| it.starts_with(LABEL_PREFIX))
            {
                let mut image = Image::default();
                image.labels = labels_of(&id[..at], &found.image_name).await;
                image.name.clone_from(&found.image_name);
                // An agent of an earlier release refuses a request with an image.
                found.image =
                    Some(image).filter(|it| it.labels.as_ref().is_none_or(|all| !all.is_empty()));
            }
            return Some(found);
        }
        None
    };
    let mut found = timeout(ANSWER_MAX, find)
        .await
        .ok()
        .flatten()
        .unwrap_or_default();
    found.name = found.labels.remove(NAME).or(found.name);
    found
}

/// Returns the labels for services that an image has on any platform of this host, `None` if they are unknown.
async fn labels_of(namespace: &str, image: &str) -> Option<BTreeMap<String, String>> {
    let listed = ctr(namespace, &["images", "list", &format!("name=={image:?}")]).await?;
    let digest = str::from_utf8(&listed)
        .ok()?
        .lines()
        .nth(1)?
        .split_whitespace()
        .nth(2)?;
    let (mut unread, mut all) = (vec![digest.to_owned()], None::<BTreeMap<_, _>>);
    while let Some(digest) = unread.pop() {
        // Other platforms have not been pulled.
        let Some(content) = ctr(namespace, &["content", "get", "--", &digest]).await else {
            continue;
        };
        let content: Value = serde_json::from_slice(&content).ok()?;
        let parts = content["manifests"]
            .as_array()
            .into_iter()
            .flatten()
            .chain([&content["config"]]);
        // An attestation has a manifest, too.
        let parts = parts.filter(|it| it["platform"]["os"] != "unknown");
        unread.extend(parts.filter_map(|it| Some(it["digest"].as_str()?.to_owned())));
        if member(&content, "rootfs").next().is_some() {
            let labels = member(&content, "config")
                .flat_map(|it| member(it, "labels"))
                .filter_map(Value::as_object)
                .flatten();
            let labels = labels.filter(|(key, _)| key.starts_with(LABEL_PREFIX));
            all.get_or_insert_default().extend(
                labels.filter_map(|(key, it)| Some((key.clone(), it.as_str()?.to_owned()))),
            );
        }
    }
    all
}

/// Returns the members of an object that have a name. The programs that read images ignore the case.
fn member<'a>(object: &'a Value, name: &'a str) -> impl Iterator<Item = &'a Value> {
    let all = object.as_object().into_iter().flatten();
    all.filter(move |(key, _)| key.eq_ignore_ascii_case(name))
        .map(|(_, it)| it)
}

/// Runs `ctr`, and returns its output if it succeeds.
async fn ctr(namespace: &str, args: &[&str]) -> Option<Vec<u8>> {
    let mut ctr = Command::new("ctr");
    ctr.args(["--connect-timeout", "500ms", "--namespace", namespace])
        .args(args);
    let output = ctr
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await
        .ok()?;
    output.status.success().then_some(output.stdout)
}
