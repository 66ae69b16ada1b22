//! The recorder, the views and the events that the tests of this module share.

mod keeping;
mod listing;
mod recording;
mod truth;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use proptest::prelude::*;

use super::clock::{Clock, Correction, Reading};
use super::codes;
use super::file::{self, APPENDED_MAX, BYTES_MAX};
use super::history::History;
use super::merge::merge;
use super::recorder::{Known, Now, Recorder, STOPPED};
use super::summary::summarize;
use super::view::{
    Container, Definition, End, FindingView, Host, HostView, Outage, Readiness, View,
};
use super::{Excerpt, list};
use crate::api::events::{Event, EventKind as Kind, Repeats, Selection};
use crate::findings::codes as findings;
use crate::text::messages::Message;
use crate::text::messages::templates::with_both;

const START_MS: u64 = 1_799_020_800_000;
const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
const TOKEN: &str = include_str!("../../../testkit/released/tests/9dcd6c27/token.txt");

const KINDS: &str = "host-joined host-down host-returned host-left host-removed host-address host-release finding-began \
    finding-ended service-unready service-ready network-created network-changed network-removed service-created service-changed \
    service-removed key-rotated invitation-issued invitation-used grant-given grant-ended other host-containers \
    container-ready container-unready";

/// The recorder of host1, which gets a view every second. host3 is the author of all changes.
struct Agent {
    recorder: Recorder,
    view: View,
    now: Now,
    /// All that it has recorded.
    events: Vec<Event>,
}

impl Agent {
    /// Returns an agent that has run for 100 s.
    fn new() -> Self {
        let mut agent = Self {
            recorder: Recorder::new(BTreeMap::new(), None),
            view: cluster(),
            events: Vec::new(),
            now: Now {
                unix_ms: START_MS,
                uptime: Duration::ZERO,
            },
        };
        agent.run(100);
        assert!(matches!(&agent.events[..], [it] if it.kind == Kind::HostJoined));
        agent
    }

    /// Returns the events of some seconds. Requires that the recorder names each fact that it changes.
    fn run(&mut self, seconds: u64) -> Vec<String> {
        let mut story = Vec::new();
        for second in 0..seconds {
            if second == 0 || self.recorder.is_waiting() {
                let before = self.recorder.known.clone();
                let author = |_: &str, _: &Definition| Some("host3".to_owned());
                let outcome = self.recorder.observe(&self.view, self.now, &author);
                let after = &self.recorder.known;
                let keys = before.keys().chain(after.keys());
                let changed = keys.filter(|it| before.get(*it) != after.get(*it));
                assert_eq!(outcome.changed, BTreeSet::from_iter(changed.cloned()));
                story.extend(outcome.events.iter().map(told));
                self.events.extend(outcome.events);
            }
            self.now.unix_ms += 1_000;
            self.now.uptime += Duration::from_secs(1);
        }
        story
    }

    /// Stops for some seconds, and continues from the file.
    fn restart(&mut self, seconds: u64) {
        let (text, _) = file::whole(
            "tag",
            &History::default(),
            &self.recorder.known,
            self.now.unix_ms,
        );
        let contents = file::parse(text.as_bytes(), "tag");
        self.recorder = Recorder::new(contents.known, contents.time_ms);
        self.now.unix_ms += seconds * 1_000;
        self.now.uptime = Duration::ZERO;
    }

    fn take_down(&mut self, name: &str) {
        self.view.hosts.get_mut(name).unwrap().outage = Some(Outage {
            containers: "db".to_owned(),
            ..Outage::default()
        });
    }
}

fn cluster() -> View {
    let web = Definition {
        name: "web".to_owned(),
        network: Some("app".to_owned()),
        ..Definition::default()
    };
    View {
        me: "host1".to_owned(),
        hosts: ["host1", "host2", "host3"]
            .map(|it| (it.to_owned(), host(it)))
            .into(),
        definitions: [("web".to_owned(), web)].into(),
        readiness: [("web".to_owned(), Readiness::Ready)].into(),
        ..View::default()
    }
}

fn host(name: &str) -> HostView {
    HostView {
        host: Host {
            node: name.to_owned(),
            name: name.to_owned(),
            address: None,
            release: "1".to_owned(),
        },
        is_described: true,
        outage: None,
    }
}

/// Returns an event as release 0.1.7 has stored it.
fn old(time_ms: u64, kind: Kind, subject: &str, text: &str) -> Event {
    Event {
        time_ms,
        kind,
        subject: super::event::fingerprint(subject),
        text: text.to_owned(),
        ..Event::default()
    }
}

fn finding() -> FindingView {
    FindingView {
        message: Message::from(&findings::data_path_stopped()),
        ..FindingView::default()
    }
}

fn kinds() -> Vec<Kind> {
    let names = KINDS.split(' ');
    names
        .map(|it| serde_json::from_value(it.into()).unwrap())
        .collect()
}

/// Returns the seconds since the start, the host and the text of an event.
fn told(event: &Event) -> String {
    let seconds = |ms: u64| ms.wrapping_sub(START_MS).cast_signed() / 1_000;
    let earliest = event.earliest_ms.map(|it| format!("{}..", seconds(it)));
    let host = event.host.as_deref().unwrap_or("-");
    format!(
        "{}{} {host} {}",
        earliest.unwrap_or_default(),
        seconds(event.time_ms),
        event.clone().written().text
    )
}
