//! The loop of the data path's thread.

use std::collections::BTreeMap;
use std::future::ready;

use networkdb::internal::Node;
use networkdb::{Closed, NetworkId};
use tokio::sync::{mpsc, watch};
use tracing::{debug, error, warn};

use super::interfaces::InterfaceChanges;
use super::probes::SharedTargets;
use super::watcher::TableWatcher;
use super::{Request, peers};
use crate::kernel::{Kernel, Notification};
use crate::pace::is_large;
use crate::probe::targets::ProbeTargets;
use crate::reconcile::Reconciler;
use crate::service::source::SourceNeeds;

/// Limit on the events that are handled before a request is answered.
const EVENTS_MAX: usize = 1_000;

/// State of the thread.
#[derive(Debug)]
pub(super) struct Driver<K> {
    pub(super) db: Node,
    pub(super) watcher: TableWatcher,
    pub(super) reconciler: Reconciler<K>,
    pub(super) targets: SharedTargets,
    /// The targets that were passed to the probes last.
    pub(super) passed_targets: BTreeMap<NetworkId, ProbeTargets>,
    pub(super) changed: InterfaceChanges,
    pub(super) needs: watch::Sender<SourceNeeds>,
}

impl<K: Kernel> Driver<K> {
    /// Handles events and requests until the data path or the node stops.
    pub(super) async fn run(
        mut self,
        requests: mpsc::Receiver<Request>,
        notices: mpsc::Receiver<Notification>,
    ) {
        self.serve(requests, notices).await;
        // The request channel is closed now. Wake the probe thread, so that it notices that and exits.
        self.targets.wake();
    }

    async fn serve(
        &mut self,
        mut requests: mpsc::Receiver<Request>,
        mut notices: mpsc::Receiver<Notification>,
    ) {
        let Ok(mut members) = self.watcher.open().await else {
            return;
        };
        loop {
            let next = self.reconciler.poll();
            self.publish_pending().await;
            if self.watcher.take_tick() && self.reconciler.take_changed() {
                self.pass_targets();
            }
            tokio::select! {
                event = self.watcher.next(next) => match event {
                    Ok(event) => {
                        self.watcher.handle_event(event, &mut self.reconciler).await;
                    }
                    Err(error) => {
                        warn!(%error, "node stopped, kernel state left as it is");
                        return;
                    }
                },
                // In a large cluster, most changes are joins. A join needs no probe, so it does not wake the thread.
                Ok(()) = members.changed() => if *members.borrow() || !is_large(self.db.member_count()) {
                    self.targets.wake();
                },
                notice = notices.recv() => match notice {
                    Some(notice) => {
                        if let Notification::Interfaces(network) | Notification::Network(network) = &notice {
                            self.changed.report(network, |it| self.db.is_attached(it));
                        }
                        self.reconciler.handle_notification(&notice);
                        self.watcher.load_started(&mut self.reconciler);
                    }
                    None => {
                        error!("kernel notifications ended, data path stopped; kernel state left as it is");
                        return;
                    }
                },
                request = requests.recv() => match request {
                    Some(Request::Stop) | None => return,
                    Some(request) => {
                        if self.catch_up().await.is_err() {
                            return;
                        }
                        self.handle_request(request).await;
                    }
                },
            }
        }
    }

    /// Passes the targets to the probes if they have changed.
    fn pass_targets(&mut self) {
        let targets = self.reconciler.probe_targets();
        if targets != self.passed_targets {
            self.targets.set(targets.clone());
            self.passed_targets = targets;
        }
    }

    /// Publishes the balancer's need for addresses and its pending records. If a write fails, the reconciler returns
    /// the record again later.
    async fn publish_pending(&mut self) {
        let needs = self.reconciler.source_needs();
        if *self.needs.borrow() != needs {
            self.needs.send_replace(needs);
        }
        for (network, key, record) in self.reconciler.pending_records() {
            let peers = peers(&self.db, &network);
            let written = match &record {
                Some(record) => {
                    let access = self.reconciler.balancer_access(&network);
                    peers
                        .put(key.as_str(), &record.encode_with(access.as_ref()))
                        .await
                }
                None => peers.delete(key.as_str()).await,
            };
            if let Err(error) = written {
                debug!(%network, %key, %error, "could not publish address of the balancer");
            }
        }
    }

    /// Handles the events that have already arrived, so that an answer is current and frequent requests cannot delay
    /// events.
    async fn catch_up(&mut self) -> Result<(), Closed> {
        for _ in 0..EVENTS_MAX {
            let event = tokio::select! {
                biased;
                event = self.watcher.next(None) => event?,
                () = ready(()) => break,
            };
            self.watcher.handle_event(event, &mut self.reconciler).await;
        }
        self.reconciler.poll();
        Ok(())
    }

    async fn handle_request(&mut self, request: Request) {
        // A send fails if the caller has given up.
        match request {
            Request::Reports(to) => {
                let mut reports = self.reconciler.reports();
                for report in &mut reports {
                    report.is_overridden = self.watcher.is_overridden(&report.network);
                }
                drop(to.send(reports));
            }
            Request::Plan(network, to) => drop(to.send(self.reconciler.plan(&network))),
            Request::Rows(network, (after, limit), to) => {
                drop(to.send(self.reconciler.rows(&network, &after, limit)));
            }
            Request::Repair(network, to) => drop(to.send(self.reconciler.repair(&network))),
            Request::Services(to) => drop(to.send(self.reconciler.services())),
            Request::PlanServices(network, to) => {
                drop(to.send(self.reconciler.plan_services(&network)));
            }
            Request::RepairServices(network, to) => {
                drop(to.send(self.reconciler.repair_services(&network)));
            }
            Request::Leftovers(to) => drop(to.send(self.reconciler.leftovers())),
            Request::Namespace(network, to) => {
                self.watcher.follow(&network, &mut self.reconciler).await;
                drop(to.send(self.reconciler.namespace(&network)));
            }
            Request::ForgetHost(network, host) => self.reconciler.forget_host(&network, host),
            Request::Adopted(network, to) => drop(to.send(self.reconciler.adopted(&network))),
            Request::SetConfigs(configs, to) => {
                let watcher = &mut self.watcher;
                let reconciler = &mut self.reconciler;
                watcher.set_configs(configs, reconciler).await;
                drop(to.send(reconciler.refused_configs()));
            }
            Request::DefineNetworks(all) => {
                // Set the features before the layouts, so that an isolated network never starts without its rules.
                let features = all.iter().map(|(id, it)| (id.clone(), it.features));
                self.reconciler.set_features(features.collect());
                let layouts = all.into_iter().map(|(id, it)| (id, it.layout));
                self.watcher
                    .set_definitions(layouts.collect(), &mut self.reconciler);
            }
            Request::SetPresentHosts(hosts) => self.reconciler.set_present_hosts(hosts),
            Request::SyncRules(network, to) => drop(to.send(self.reconciler.sync_rules(&network))),
            Request::Refusals(to) => drop(to.send(self.reconciler.refusals())),
            Request::SetEndedHosts(hosts) => self.watcher.set_ended_hosts(hosts),
            Request::DefineServices(defined) => self.reconciler.define_services(defined),
            Request::SetUnreachable(network, nodes) => {
                self.reconciler.set_unreachable(&network, nodes)
            }
            Request::SetLossy(network, nodes) => self.reconciler.set_lossy(&network, nodes),
            Request::IncompleteServices(to) => drop(to.send(self.reconciler.incomplete_services())),
            Request::FastPath(to) => drop(to.send(self.reconciler.fast_path_report())),
            Request::RetryLayouts => {
                self.reconciler.handle_notification(&Notification::Underlay);
                self.watcher.load_started(&mut self.reconciler);
            }
            Request::SetSourceLeases(leases) => self.reconciler.set_source_leases(leases),
            Request::Register(registration, to) => {
                drop(to.send(self.register(*registration).await));
            }
            Request::Stop => {}
        }
    }
}
