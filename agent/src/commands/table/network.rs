//! Finds a network by name, attaches the node, and waits until the node's copy of the tables can be trusted.

use std::time::Duration;

use base::quote::{one_line, shell_word};
use daemon::api::definitions::overlay;
use daemon::api::networks::NetworkDetails;
use daemon::process::print_error;
use diagnostic::api::{self, Networks, Readiness, ReadyState};
use diagnostic::{Call, Client, ClientError, Method};
use networkdb::NetworkId;
use overlay_sync::driver::{CLUSTER_NETWORK, IDLE_TABLE};
use tokio::time::{sleep, timeout};

use super::{Failure, code};

/// Longest wait for the entries. It is longer than the time for which a node searches for its members.
const READY_WAIT: Duration = Duration::from_secs(15);
/// Pause between two readiness checks.
const READY_PAUSE: Duration = Duration::from_millis(50);

/// A network of the database, as the user has named it.
#[derive(Clone, Debug)]
pub(super) struct Network<'a> {
    pub(super) client: &'a Client,
    pub(super) id: NetworkId,
    /// The name as the user gave it, quoted for use in a command.
    pub(super) name: String,
    /// True if this is a network for containers; false if the network has only tables.
    pub(super) is_defined: bool,
}

/// State of the node's copy of a network.
#[derive(Clone, Debug, Default)]
pub(super) struct Replica {
    /// The reason why entries may be missing, if there is one.
    pub(super) doubt: Option<&'static str>,
    /// True if entries may be hidden, because their owners are down.
    pub(super) may_hide: bool,
}

impl<'a> Network<'a> {
    /// Finds a network. As in the agent, the id of a network takes precedence over a name. So all hosts find the same
    /// tables after a user has created a network for containers with that name.
    pub(super) async fn find(client: &'a Client, text: &NetworkId) -> Result<Self, Failure> {
        let mut network = Self {
            client,
            id: text.clone(),
            name: shell_word(text.as_str()),
            is_defined: false,
        };
        let is_attached = network.is_attached().await?;
        let Some(defined) = network.definition(is_attached).await? else {
            return Ok(network);
        };
        let has_tables = is_attached || !network.holders().await?.is_empty();
        match (has_tables, defined.driver == overlay()) {
            (true, true) if defined.id != *text => print_error(&format!(
                "warning: the cluster has a network of tables with the id {}; for the network of containers, use the id {}",
                network.name, defined.id
            )),
            (true, false) => {}
            (_, true) => (network.id, network.is_defined) = (defined.id, true),
            (false, false) => {
                return Err(Failure::Refused(format!(
                    "network {} belongs to this host, and has no tables",
                    network.name
                )));
            }
        }
        Ok(network)
    }

    /// Returns the network for containers that has this name or id.
    async fn definition(&self, is_attached: bool) -> Result<Option<NetworkDetails>, Failure> {
        let call = NetworkDetails::get(self.id.as_str());
        let ask = async || match daemon::call(self.client, &call).await {
            Ok(found) => Ok(Some(found)),
            // A database without the agent has no network definitions.
            Err(error) if ["undefined", "unknown-path"].contains(&code(&error)) => Ok(None),
            Err(error) => Err(Failure::from(error)),
        };
        let found = ask().await?;
        if found.is_some() || is_attached {
            return Ok(found);
        }
        // An agent that has just joined may not have the definition yet.
        let id = NetworkId::new(CLUSTER_NETWORK).expect("a short name");
        let name = id.to_string();
        let cluster = Self {
            id,
            name,
            ..self.clone()
        };
        if cluster.is_attached().await? {
            cluster.open(false).await?;
        }
        ask().await
    }

    pub(super) async fn is_attached(&self) -> Result<bool, ClientError> {
        let attached = self.client.call(&Networks::get()).await?;
        Ok(attached.networks.contains(&self.id))
    }

    /// Lists the attached nodes, including those that are down.
    async fn holders(&self) -> Result<Vec<String>, ClientError> {
        let call = api::Holders::get(self.id.as_str());
        Ok(self.client.call(&call).await?.nodes)
    }

    /// Returns true if the host is attached only while the network has lasting entries.
    async fn is_idle(&self) -> Result<bool, ClientError> {
        let me = self.client.call(&api::Node::get()).await?.id;
        let path = ["tables", IDLE_TABLE, "entries", me.as_str()];
        let mark = self.call::<api::Entry>(Method::GET, &path);
        match self.client.call(&mark).await {
            Ok(_) => Ok(true),
            Err(ClientError::Refused(problem)) if problem.status() == 404 => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns true for a network in which the agents keep their own state.
    pub(super) fn is_internal(&self) -> bool {
        self.id.is_of_agents()
    }

    /// Returns a request for a path below the network.
    pub(super) fn call<T>(&self, method: Method, path: &[&str]) -> Call<T> {
        Call::new(method, &[&["networks", self.id.as_str()], path].concat())
    }

    /// Waits until the node has the entries of the other nodes, or knows that it cannot get them.
    pub(super) async fn open(&self, may_attach: bool) -> Result<Replica, Failure> {
        if may_attach && (!self.is_attached().await? || self.is_idle().await?) {
            self.attach().await?;
        }
        let waiting = async {
            loop {
                match self.replica().await? {
                    Some(replica) => return Ok(replica),
                    None => sleep(READY_PAUSE).await,
                }
            }
        };
        if let Ok(opened) = timeout(READY_WAIT, waiting).await {
            return opened;
        }
        let probe = self.client.call(&Call::<()>::get(&["ready"])).await;
        let reason = probe.err().filter(|it| code(it) == "not-ready");
        Err(reason.map_or_else(
            || {
                Failure::Unknown(format!(
                    "this host has not received the entries of network {} within {} s; for the reason, run: networkdb status",
                    self.name,
                    READY_WAIT.as_secs()
                ))
            },
            Failure::from,
        ))
    }

    /// Returns the state of the node's copy of the network, or `None` while entries are still arriving.
    pub(super) async fn replica(&self) -> Result<Option<Replica>, Failure> {
        let readiness = match self.client.call(&Readiness::get(self.id.as_str())).await {
            Ok(readiness) => readiness,
            Err(error) if code(&error) == "not-attached" => return Err(self.not_attached()),
            Err(error) => return Err(error.into()),
        };
        let doubt = match readiness.state {
            ReadyState::Ready => None,
            ReadyState::Alone => Some("this host reaches no other host of the network"),
            ReadyState::Full => Some("the tables of this host have reached their memory limit"),
            ReadyState::Syncing | ReadyState::Searching | _ => return Ok(None),
        };
        Ok(Some(Replica {
            doubt,
            may_hide: readiness.may_hide,
        }))
    }

    async fn attach(&self) -> Result<(), Failure> {
        let name = &self.name;
        if self.is_internal() {
            return Err(Failure::Refused(format!(
                "only agents attach themselves to network {name}"
            )));
        }
        match self
            .client
            .call(&self.call::<api::Network>(Method::PUT, &[]))
            .await
        {
            Ok(_) => {}
            // The host is attached. A write that follows reports for itself whether the disk has it.
            Err(error) if code(&error) == "not-stored" => {
                print_error(&one_line(&format!("warning: attaching this host: {error}")));
            }
            Err(error) => return Err(error.into()),
        }
        let holders = self.holders().await?;
        // A misspelt name also creates a network, so point out that no other host has used it.
        let remark = match (self.is_defined, holders.len()) {
            (true, _) => ", which cannot be removed while it is attached",
            (false, 1) => ", which no other host has used",
            (false, _) => "",
        };
        print_error(&format!(
            "attached this host to network {name}{remark}; to undo that, run: networkdb table detach {name}"
        ));
        Ok(())
    }

    fn not_attached(&self) -> Failure {
        Failure::Unknown(format!(
            "this host is not attached to network {}, so it has no copy of its tables; add --attach, or check the name with: networkdb table ls",
            self.name
        ))
    }
}

impl Replica {
    /// Returns the failure for an entry that this node lacks.
    pub(super) fn missing(&self, text: String) -> Failure {
        match self.doubt {
            Some(doubt) => Failure::Unknown(format!("{text}, as far as this host knows: {doubt}")),
            None => Failure::Refused(text),
        }
    }

    /// Checks a list of entries that may be incomplete: fails if the list is empty, and otherwise prints a warning.
    /// Does nothing if no entries can be missing.
    pub(super) fn check_list(&self, is_empty: bool) -> Result<(), Failure> {
        match self.doubt {
            Some(_) if is_empty => return Err(self.missing("there are no entries".to_owned())),
            Some(doubt) => print_error(&one_line(&format!(
                "warning: entries may be missing: {doubt}"
            ))),
            None => {}
        }
        Ok(())
    }
}
