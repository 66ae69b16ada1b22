//! Stores the responses of the agent in the archive.

use std::time::Duration;

use anyhow::Result;
use daemon::api::events::{Events, Selection};
use daemon::api::networks::NetworkList;
use daemon::api::services::ServiceList;
use daemon::api::{self, CodedStatus, Report, Services};
use daemon::routes::info::{CONFIG, LOGS};
use daemon::text::names;
use diagnostic::api::{
    Consistency, Digest, Members, Network, Networks, Node, Page, Peers, Stats, Syncs, Tables,
};
use diagnostic::{Answer, Call, Client, UNRESERVED};
use overlay_sync::reconcile::report::State;
use percent_encoding::utf8_percent_encode;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::archive::{Archive, Piece};
use super::now;
use super::summary::{Facts, NetworkFacts};
use super::user_data::{self, Detail, OMITTED};

/// Largest number of entries of a table in the archive.
const ENTRIES_MAX: usize = 100_000;

/// Largest size of the file of a table.
const TABLE_BYTES_MAX: usize = 64 << 20;

/// Entries or rows in a page.
const PAGE: u16 = 1_000;

/// Largest number of pages of rows for each network.
const ROW_PAGES_MAX: usize = 10;

/// Time after which no further network is compared with other nodes.
const CHECKS_TIMEOUT: Duration = Duration::from_secs(180);

/// Collects from one agent.
#[derive(Debug)]
pub(super) struct Collector<'a> {
    client: &'a Client,
    archive: &'a mut Archive,
    facts: &'a mut Facts,
    detail: Detail,
    /// True once the agent no longer responds.
    is_gone: bool,
    start: Instant,
}

impl<'a> Collector<'a> {
    pub(super) fn new(
        client: &'a Client,
        archive: &'a mut Archive,
        facts: &'a mut Facts,
        detail: Detail,
    ) -> Self {
        Self {
            client,
            archive,
            facts,
            detail,
            is_gone: false,
            start: now(),
        }
    }

    /// Collects everything.
    pub(super) async fn run(mut self) -> Result<()> {
        self.facts.node = self.resource("node", &Node::get()).await?;
        if self.facts.node.is_none() {
            let (_, reason) = self.facts.unanswered.pop().unwrap_or_default();
            self.facts.unreachable = Some(reason);
            if self.is_gone {
                return Ok(());
            }
        }
        // Read the log first, because each request adds a line and the oldest lines are dropped.
        self.text("log.txt", LOGS).await?;
        self.status().await?;
        if let Some(members) = self.resource("members", &Members::get()).await? {
            self.facts.members = members.members;
        }
        self.resource("stats", &Stats::get()).await?;
        self.resource("sync", &Syncs::get()).await?;
        for (file, target) in [
            ("config.json", CONFIG),
            ("help.txt", "/help"),
            ("ready.txt", "/ready"),
            ("clusterpeers.txt", "/clusterpeers"),
        ] {
            self.text(file, target).await?;
        }
        if self.detail != Detail::Redacted {
            let networks = NetworkList::get();
            let services = ServiceList::get();
            self.optional("definitions/networks", &networks).await?;
            self.optional("definitions/services", &services).await?;
            self.optional("events", &Events::get(&Selection::since(0)))
                .await?;
        }
        if let Some(networks) = self.resource("networks", &Networks::get()).await? {
            for network in networks.networks {
                self.network(network.as_str()).await?;
            }
        }
        self.data_path().await
    }

    async fn network(&mut self, name: &str) -> Result<()> {
        let dir = format!("networks/{}", names::file(name));
        let file = |name: &str| format!("{dir}/{name}");
        let network = self.resource(&file("network"), &Network::get(name)).await?;
        let peers = self.resource(&file("peers"), &Peers::get(name)).await?;
        self.resource(&file("digest"), &Digest::get(name)).await?;
        let tables = self.resource(&file("tables"), &Tables::get(name)).await?;
        let tables = tables.map_or(Vec::new(), |tables| tables.tables);
        let nid = utf8_percent_encode(name, UNRESERVED);
        for path in ["networkpeers", "networkstats"] {
            self.text(&format!("{dir}/{path}.txt"), &format!("/{path}?nid={nid}"))
                .await?;
        }
        for table in &tables {
            let entries = table.entries;
            let table = table.table.as_str();
            self.table(&file("tables"), name, table, entries).await?;
        }
        let check = Consistency::get(name, None);
        let consistency = if self.start.elapsed() > CHECKS_TIMEOUT {
            self.miss(
                check.target(),
                "skipped, because the comparison of other networks took too long",
            );
            None
        } else {
            self.resource(&file("consistency"), &check).await?
        };
        self.facts.networks.push(NetworkFacts {
            name: name.to_owned(),
            network,
            peers,
            tables,
            consistency,
        });
        Ok(())
    }

    /// Stores a table with one entry per line.
    async fn table(&mut self, dir: &str, network: &str, table: &str, entries: usize) -> Result<()> {
        let file = format!("{dir}/{}", names::file(table));
        self.resource(&format!("{file}.digest"), &Digest::of_table(network, table))
            .await?;
        let start = now();
        let first = Page::get(network, table, PAGE);
        let mut text = String::new();
        let mut count = 0;
        let mut next = Some(first.clone());
        while let Some(call) = next.take() {
            let Some((_, page)) = self.get(&call).await else {
                break;
            };
            for entry in &page.entries {
                text += &user_data::entry(entry, (network, table), self.detail).to_string();
                text.push('\n');
            }
            count += page.entries.len();
            next = page
                .next
                .map(|cursor| first.clone().with_query("cursor", cursor));
            if next.is_some() && (count >= ENTRIES_MAX || text.len() >= TABLE_BYTES_MAX) {
                let cut = format!("{file}.jsonl: the first {count} of {entries} entries");
                text.push_str(&serde_json::json!({ "cut": cut }).to_string());
                text.push('\n');
                self.facts.cut.push(cut);
                break;
            }
        }
        self.add(&format!("{file}.jsonl"), first.target(), text, start)
    }

    /// Stores the state of the data path and of the services, if the agent has a data path.
    async fn data_path(&mut self) -> Result<()> {
        let about = self.optional("datapath/datapath", &Report::get()).await?;
        for network in about.map_or(Vec::new(), |about| about.networks) {
            if matches!(network.state, State::Unconfigured | State::Refused) {
                continue;
            }
            let name = network.network.as_str();
            let dir = format!("datapath/{}", names::file(name));
            self.optional(&format!("{dir}/plan"), &api::plan(name))
                .await?;
            let first = api::rows(name, PAGE);
            let mut next = Some(first.clone());
            for page in 1..=ROW_PAGES_MAX {
                let Some(call) = next.take() else { break };
                let rows = self.optional(&format!("{dir}/rows-{page}"), &call).await?;
                let cursor = rows.and_then(|rows| rows.next);
                next = cursor.map(|cursor| first.clone().with_query("cursor", cursor));
            }
            if next.is_some() {
                let rows = ROW_PAGES_MAX * usize::from(PAGE);
                self.facts.cut.push(format!("{dir}: the first {rows} rows"));
            }
        }
        let services = self.optional("services/services", &Services::get()).await?;
        for network in services.map_or(Vec::new(), |services| services.networks) {
            let file = format!("services/{}", names::file(&network.network));
            self.optional(&file, &api::balanced(&network.network))
                .await?;
        }
        Ok(())
    }

    /// Stores a resource of `/v1/` as indented JSON, and returns it.
    async fn resource<T: DeserializeOwned>(
        &mut self,
        file: &str,
        call: &Call<T>,
    ) -> Result<Option<T>> {
        let start = now();
        let Some((answer, resource)) = self.get(call).await else {
            return Ok(None);
        };
        let json = serde_json::from_slice(&answer.body).unwrap_or_default();
        self.add_json(file, call.target(), json, start)?;
        Ok(Some(resource))
    }

    fn add_json(
        &mut self,
        file: &str,
        target: &str,
        mut json: Value,
        start: Instant,
    ) -> Result<()> {
        if self.detail != Detail::UserData {
            user_data::clean_json(&mut json);
        }
        self.add(
            &format!("{file}.json"),
            target,
            format!("{json:#}\n"),
            start,
        )
    }

    /// Stores the answer to a request for `target` that has begun at `start`.
    fn add(&mut self, file: &str, target: &str, text: String, start: Instant) -> Result<()> {
        self.archive.add(&Piece {
            path: format!("agent/{file}"),
            source: self.source(target),
            text,
            taken: start.elapsed(),
        })
    }

    /// Stores the findings of the agent. A redacted archive lacks the addresses from the values of entries.
    async fn status(&mut self) -> Result<()> {
        let start = now();
        let call = CodedStatus::get();
        let Some((_, mut status)) = self.get(&call).await else {
            return Ok(());
        };
        let mut json = json!({"node": status.node, "members": status.members});
        for it in &mut status.findings {
            if self.detail != Detail::UserData && user_data::quotes_user(&it.code) {
                it.finding.text = format!("{} {OMITTED}", it.code);
                "`networkdb status` prints the details".clone_into(&mut it.finding.remedy);
            }
        }
        let mut findings = status.into_findings();
        self.facts.findings.clone_from(&findings);
        if self.detail == Detail::Redacted {
            findings.iter_mut().for_each(|it| it.value = None);
        }
        json["findings"] = json!(findings);
        self.add_json("status", call.target(), json, start)
    }

    /// Stores a resource that does not exist without a data path.
    async fn optional<T: DeserializeOwned>(
        &mut self,
        file: &str,
        call: &Call<T>,
    ) -> Result<Option<T>> {
        let before = self.facts.unanswered.len();
        let resource = self.resource(file, call).await?;
        if !self.is_gone {
            self.facts.unanswered.truncate(before);
        }
        Ok(resource)
    }

    /// Stores the agent's plain-text response for the URL path `target`.
    async fn text(&mut self, file: &str, target: &str) -> Result<()> {
        let start = now();
        let Some(answer) = self.request(target).await else {
            return Ok(());
        };
        let source = self.source(target);
        // A server that lacks the path answers "not implemented" with status 200.
        if answer.text().starts_with("not implemented") {
            self.facts
                .cut
                .push(format!("{source}: not supported by this server"));
        }
        self.add(file, target, answer.text(), start)
    }

    async fn get<T: DeserializeOwned>(&mut self, call: &Call<T>) -> Option<(Answer, T)> {
        let answer = self.request(call.target()).await?;
        match call.parse(answer.status, &answer.body) {
            Ok(resource) => Some((answer, resource)),
            Err(error) => {
                self.miss(call.target(), &error.to_string());
                None
            }
        }
    }

    async fn request(&mut self, target: &str) -> Option<Answer> {
        if self.is_gone {
            return None;
        }
        match self.client.get(target).await {
            Ok(answer) => Some(answer),
            Err(error) => {
                self.is_gone = true;
                let advice = error.advice().map(|advice| format!("; {advice}"));
                self.miss(target, &format!("{error}{}", advice.unwrap_or_default()));
                None
            }
        }
    }

    fn miss(&mut self, target: &str, reason: &str) {
        // The cursor of a page contains a key.
        let target = target.split("&cursor=").next().unwrap_or(target);
        let missed = (self.source(target), reason.to_owned());
        self.facts.unanswered.push(missed);
    }

    fn source(&self, target: &str) -> String {
        format!("GET {}{target}", self.client.addr())
    }
}
