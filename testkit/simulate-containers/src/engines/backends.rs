//! Operations on what the reconciler of endpoints follows: labels, health, interfaces, MTUs, and calls of the plugin.

use std::collections::BTreeMap;
use std::path::PathBuf;

use libnetwork::controller::PlugRequest;
use libnetwork::engine::{Attachment, Container};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use tokio::time::timeout;

use super::host::MTUS;
use super::{COMMAND_MAX, NETWORKS, World};
use crate::agent::replace_settings;

/// Name of the runtime that calls the plugin.
const RUNTIME: &str = "cni";

impl World {
    /// Returns the labels of a new container.
    pub(super) fn labels(&mut self) -> BTreeMap<String, String> {
        let labels = [
            (
                "service",
                self.pick(&[None, Some("shop"), Some("shop"), Some("api")]),
            ),
            (
                "publish",
                self.pick(&[None, Some("8080:80"), Some("8081:80")]),
            ),
            ("check", self.pick(&[None, Some("80")])),
        ];
        let scheduler = ("scheduler", (labels[0].1 == Some("api")).then_some("near"));
        let labels = labels
            .into_iter()
            .chain([scheduler])
            .filter(|_| labels[0].1.is_some());
        let labels =
            labels.filter_map(|(key, value)| Some((format!("networkdb.{key}"), value?.to_owned())));
        labels.collect()
    }

    pub(super) async fn change_backend(&mut self, index: usize) -> String {
        let (engine, all) = (
            self.hosts[index].engine.clone(),
            self.hosts[index].containers(),
        );
        let running: Vec<_> = all
            .iter()
            .filter_map(|it| Some((it, it.namespace.clone()?)))
            .collect();
        match (self.rng.random_range(0..10), running.choose(&mut self.rng)) {
            (0, _) => self.change_mtu(index).await,
            (1, _) if !self.hosts[index].plugged.is_empty() => self.unplug(index).await,
            (1 | 2, _) | (_, None) => self.plug(index).await,
            (3 | 4, Some((container, _))) => {
                engine.edit(&container.id, |it| {
                    it.is_ready = it.is_running && !it.is_ready
                });
                format!("the engine changes the health of {}", container.name)
            }
            (5, Some((container, path))) => {
                engine.kernel.delete_links(path);
                self.has_lost_interfaces = true;
                format!(
                    "another program deletes the interfaces of {}",
                    container.name
                )
            }
            (_, Some((container, path))) => {
                let mut deaf = engine.kernel.deaf.lock();
                let stops = !deaf.remove(path) && deaf.insert(path.clone());
                format!("the server of {} stops: {stops}", container.name)
            }
        }
    }

    async fn change_mtu(&mut self, index: usize) -> String {
        let (mtu, network) = (self.pick(&MTUS), self.pick(&NETWORKS));
        let definitions = self.hosts[index].definitions();
        if let Some(definitions) = definitions.as_ref().filter(|_| self.rng.random_bool(0.5)) {
            let changed = timeout(COMMAND_MAX, replace_settings(definitions, network, mtu)).await;
            return format!(
                "{network} gets the MTU {mtu}: {:?}",
                changed.map(|it| it.map(drop))
            );
        }
        self.hosts[index].mtu = mtu;
        definitions.inspect(|it| it.feed.simulate_mtu(mtu));
        format!("the host gets the MTU {mtu}")
    }

    async fn plug(&mut self, index: usize) -> String {
        let (name, network) = (format!("p{}", self.history.len()), self.pick(&NETWORKS));
        let mut request = PlugRequest::default();
        (request.plug.engine, request.plug.container) = (RUNTIME.to_owned(), name.clone());
        (request.namespace, request.interface) = (PathBuf::from(&name), "eth0".to_owned());
        (request.names, request.labels) = (vec![name.clone(), "alias".to_owned()], self.labels());
        let (host, labels) = (&mut self.hosts[index], request.labels.clone());
        let Some(run) = &host.run else {
            return "the plugin finds no agent".to_owned();
        };
        host.engine.kernel.create_namespace(name.as_ref());
        let plugged = timeout(COMMAND_MAX, run.controller.plug(network, request)).await;
        let done = format!(
            "plug {name} into {network} with {labels:?}: {:?}",
            plugged
                .as_ref()
                .map(|it| it.as_ref().map(|it| &it.addresses))
        );
        let Ok(Ok(endpoint)) = plugged else {
            host.engine.kernel.end_namespace(name.as_ref());
            return done;
        };
        let (mut container, mut attachment) = (Container::default(), Attachment::default());
        (attachment.address, attachment.mac) =
            (Some(endpoint.addresses[0].addr()), Some(endpoint.mac()));
        (container.id, container.namespace) = (name.clone(), Some(endpoint.namespace));
        (container.name, container.labels, container.attachments) =
            (name, labels, vec![attachment]);
        (container.is_running, container.is_ready) = (true, true);
        host.plugged.push(container);
        done
    }

    /// Ends a container. Its runtime may call the plugin.
    async fn unplug(&mut self, index: usize) -> String {
        let (host, calls) = (&mut self.hosts[index], self.rng.random_bool(0.5));
        let name = host.plugged.remove(0).name;
        let mut done = None;
        if let Some(run) = host.run.as_ref().filter(|_| calls) {
            done = Some(timeout(COMMAND_MAX, run.controller.unplug(RUNTIME, &name, "eth0")).await);
        }
        host.engine.kernel.abandon_namespace(name.as_ref());
        format!("{name} ends; unplugged: {done:?}")
    }
}
