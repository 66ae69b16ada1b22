//! `networkdb events`: what has happened in the whole cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Write as _, stdout};
use std::mem::take;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use base::quote::one_line;
use daemon::api::cluster::HostState;
use daemon::api::events::{Event, EventKind, EventSource, Events, Selection};
use daemon::process::{print_error, unix_time};
use diagnostic::{Client, ClientError};
use libnetwork::fault::{foreign, shown};
use time::{OffsetDateTime, UtcOffset};
use tokio::time::sleep;

use super::args::{EventsArgs, OutputFormat};
use super::report::{Refused, exit_code, reader_gone};

/// Pause between two requests with `--follow`.
const PAUSE: Duration = Duration::from_secs(2);

/// Time by which each request reaches back before the last one. Hosts record some events late, with the time of their beginning.
const OVERLAP_MS: u64 = 120_000;

/// Largest change of the time of an event when further hosts report it.
const SHIFT_MAX_MS: u64 = 30_000;

/// Longest time for which `--follow` holds back its lines while the hosts find each other again.
const SETTLING_MAX: Duration = Duration::from_secs(30);

/// Runs the command.
pub(crate) async fn run(args: &EventsArgs) -> Result<ExitCode> {
    let client = args.list.server.client()?;
    let listed = tokio::select! {
        listed = list(&client, args) => listed,
        () = reader_gone() => Ok(()),
    };
    Ok(exit_code(&client, listed))
}

async fn list(client: &Client, args: &EventsArgs) -> Result<()> {
    let now_ms = unix_time().as_millis().try_into()?;
    let offset = |ms| local(ms).offset().whole_seconds();
    let start_ms = args.since.unix_ms(now_ms, offset);
    let selection = Selection {
        since_ms: Some(start_ms),
        until_ms: args.until.map(|it| it.unix_ms(now_ms, offset)),
        host: args.host.clone(),
        service: args.service.clone(),
        // A printed line cannot become a part of a summary.
        summarize: args.follow.then_some(false),
    };
    if selection.until_ms.is_some_and(|it| it < start_ms) {
        let reason = "--until is before the start of the list; give an earlier --since";
        return Err(Refused(reason.to_owned()).into());
    }
    let mut answer = read(client, &selection).await?;
    warn_of_hosts(&answer.hosts, &[]);
    if answer.events.is_empty() && (args.host.is_some() || args.service.is_some()) {
        print_error("no event of this period has that host or service");
    }
    let is_json = args.list.output == OutputFormat::Json;
    if is_json && !args.follow {
        return print(&[serde_json::to_string_pretty(&answer.events)?]).map(drop);
    }
    let names = answer.hosts.iter().map(|it| foreign(&it.name));
    let names = names.chain(answer.events.iter().map(host));
    let width = names.map(|it| it.chars().count()).fold(4, usize::max);
    let mut lines = Vec::from_iter((!is_json).then(|| row("TIME", "HOST", width, "EVENT")));
    let mut printed = Printed::default();
    loop {
        let stamp = |ms| stamp(ms, answer.now_ms);
        let format = |it: &Event| match is_json {
            true => serde_json::to_string(it).expect("plain data"),
            false => row(&stamp(it.time_ms), &host(it), width, &describe(it, stamp)),
        };
        lines.extend(printed.add(&answer.events).into_iter().map(format));
        let is_over = selection.until_ms.is_some_and(|it| it <= answer.now_ms);
        if !print(&take(&mut lines))? || !args.follow || is_over {
            return Ok(());
        }
        let next = read_next(client, &answer, &selection).await?;
        warn_of_hosts(&next.hosts, &answer.hosts);
        answer = next;
    }
}

/// Prints lines. Returns false if the reader has exited.
fn print(lines: &[String]) -> Result<bool> {
    match lines.iter().try_for_each(|it| writeln!(stdout(), "{it}")) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Refused(format!("cannot write the output: {error}")).into()),
    }
}

async fn read(client: &Client, selection: &Selection) -> Result<Events> {
    let call = Events::get(selection);
    Ok(daemon::call(client, &call).await?)
}

/// Returns the answer that follows the `last` one. It has all selected events that the last one can lack.
async fn read_next(client: &Client, last: &Events, all: &Selection) -> Result<Events> {
    let recent = &Selection {
        since_ms: all.since_ms.max(last.now_ms.checked_sub(OVERLAP_MS)),
        ..all.clone()
    };
    sleep(PAUSE).await;
    let mut next = read_patiently(client, recent).await?;
    // Until all hosts have noticed the return of one, its view of the others would pass for their outages.
    let mut waited = Duration::ZERO;
    while is_settling(&next) && !is_settling(last) && waited < SETTLING_MAX {
        sleep(PAUSE).await;
        waited += PAUSE;
        next = read_patiently(client, recent).await?;
    }
    // A host that answers again brings the events of its whole absence.
    let absent = last.hosts.iter().filter(|it| it.state != HostState::Up);
    let absent = BTreeSet::from_iter(absent.map(|it| it.node.as_str()));
    match answering(&next).is_disjoint(&absent) {
        true => Ok(next),
        false => read_patiently(client, all).await,
    }
}

/// Repeats the request while the agent does not answer, for example during an upgrade.
async fn read_patiently(client: &Client, selection: &Selection) -> Result<Events> {
    let mut has_warned = false;
    loop {
        let error = match read(client, selection).await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        if matches!(error.downcast_ref(), Some(ClientError::Refused(it)) if it.status().is_client_error())
        {
            return Err(error);
        }
        if !has_warned {
            let reason = daemon::describe(client, &error);
            print_error(&format!(
                "warning: the list will resume when the agent answers: {reason}"
            ));
            has_warned = true;
        }
        sleep(PAUSE).await;
    }
}

/// Returns the node ids of the hosts that have answered.
fn answering(answer: &Events) -> BTreeSet<&str> {
    let hosts = answer.hosts.iter().filter(|it| it.state == HostState::Up);
    hosts.map(|it| it.node.as_str()).collect()
}

/// Returns true if a host has answered that another one still takes for down.
fn is_settling(answer: &Events) -> bool {
    let hosts = answering(answer);
    let ongoing = answer.ongoing.iter();
    let outages = ongoing.filter(|it| it.kind == EventKind::HostDown);
    let mut down = outages.filter_map(|it| it.node.as_deref());
    down.any(|it| hosts.contains(it))
}

/// The events that were printed, by kind and subject. None is forgotten, because a later answer can reach back to the start.
#[derive(Debug, Default)]
struct Printed(BTreeMap<(EventKind, String), Vec<Mark>>);

/// What it takes to recognize an event.
#[derive(Clone, Copy, Debug)]
struct Mark {
    earliest_ms: u64,
    time_ms: u64,
}

impl Printed {
    /// Adds the events of an answer, and returns the new ones.
    fn add<'a>(&mut self, events: &'a [Event]) -> Vec<&'a Event> {
        let mut matched = Vec::new();
        let mut new = Vec::new();
        for event in events {
            // Hosts can disagree on which of these two it was.
            let kind = match event.kind == EventKind::HostLeft {
                true => EventKind::HostRemoved,
                false => event.kind,
            };
            let key = (kind, event.subject.clone());
            let marks = self.0.entry(key.clone()).or_default();
            let distances = marks.iter().map(|it| it.distance_ms(event.time_ms));
            let nearest = distances.zip(0..).min().filter(|it| it.0 <= SHIFT_MAX_MS);
            let earlier = nearest.map(|(_, at)| marks.swap_remove(at));
            if earlier.is_none() {
                new.push(event);
            }
            let mark = Mark {
                earliest_ms: event.earliest_ms.unwrap_or(event.time_ms),
                time_ms: event.time_ms,
            };
            matched.push((key, mark));
        }
        for (key, mark) in matched {
            self.0.entry(key).or_default().push(mark);
        }
        new
    }
}

impl Mark {
    fn distance_ms(self, time_ms: u64) -> u64 {
        let before = self.earliest_ms.saturating_sub(time_ms);
        before.max(time_ms.saturating_sub(self.time_ms))
    }
}

/// Warns of each host whose events are incomplete, unless an `earlier` answer has led to that warning.
fn warn_of_hosts(hosts: &[EventSource], earlier: &[EventSource]) {
    let trouble = |it: &EventSource| (it.node.clone(), it.state == HostState::Up);
    let earlier = earlier.iter().filter(|it| it.reason.is_some());
    let earlier = BTreeSet::from_iter(earlier.map(trouble));
    let incomplete = hosts.iter().filter(|it| it.reason.is_some());
    for host in incomplete.filter(|it| !earlier.contains(&trouble(it))) {
        print_error(&warning(host));
    }
}

fn warning(host: &EventSource) -> String {
    let name = shown(&host.name);
    let reason = one_line(host.reason.as_deref().unwrap_or_default());
    let state = host.state;
    match state {
        HostState::Up => format!("warning: events of host {name} may be missing: {reason}"),
        HostState::Silent | HostState::Down | _ => format!(
            "warning: host {name} is {state}, so events that only it has seen are missing: {reason}"
        ),
    }
}

fn row(time: &str, host: &str, width: usize, text: &str) -> String {
    format!("{time:15}  {host:width$}  {text}")
}

/// Returns the name of the host of an event. It has quotes unless it is one word, so that it cannot pass for the text.
fn host(event: &Event) -> String {
    event.host.as_deref().map_or("-".to_owned(), foreign)
}

/// Returns the text of an event with all that qualifies it.
fn describe(event: &Event, stamp: impl Fn(u64) -> String) -> String {
    let mut text = one_line(&event.text);
    let is_finding = matches!(
        event.kind,
        EventKind::FindingBegan | EventKind::FindingEnded
    );
    if is_finding && event.witnesses > 1 {
        text += &format!(" (on {} hosts)", event.witnesses);
    }
    if let Some(repeats) = event.repeats {
        text += &format!(
            " ({} times until {})",
            repeats.count,
            stamp(repeats.last_ms)
        );
    }
    if let Some(earliest) = event.earliest_ms {
        text += &format!(" (at some time since {})", stamp(earliest));
    }
    text
}

/// Formats a time as syslog does, such as `Jan  4 03:12:40`. One that is far from now has its year, as in `Jan  4 2099 03:12:40`.
fn stamp(unix_ms: u64, now_ms: u64) -> String {
    const HALF_YEAR_MS: u64 = 180 * 86_400_000;
    let time = local(unix_ms.cast_signed());
    let (hour, minute, second) = time.to_hms();
    let mut day = format!("{:.3} {:2}", time.month().to_string(), time.day());
    if unix_ms.abs_diff(now_ms) > HALF_YEAR_MS {
        day += &format!(" {}", time.year());
    }
    format!("{day} {hour:02}:{minute:02}:{second:02}")
}

/// Returns a time in the local zone. Like the C library, it uses UTC if the zone is not known.
fn local(unix_ms: i64) -> OffsetDateTime {
    let time = OffsetDateTime::from_unix_timestamp(unix_ms / 1_000);
    let time = time.unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let offset = UtcOffset::local_offset_at(time).unwrap_or(UtcOffset::UTC);
    time.checked_to_offset(offset).unwrap_or(time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follower_prints_each_event_once_although_its_time_shifts() {
        let at = |seconds: &[u64]| {
            Vec::from_iter(seconds.iter().map(|it| {
                let mut event = Event::default();
                event.time_ms = it * 1_000;
                event
            }))
        };
        let mut printed = Printed::default();
        let mut add = |events: Vec<Event>| {
            Vec::from_iter(printed.add(&events).iter().map(|it| it.time_ms / 1_000))
        };
        assert_eq!(add(at(&[10])), [10]);
        assert_eq!(add(at(&[8, 12])).len(), 1);
        assert!(add(at(&[])).is_empty());
        assert_eq!(add(at(&[8, 12, 14])), [14]);

        // A host that has seen it happen answers later than one that has not.
        let mut unobserved = at(&[9_000]);
        unobserved[0].earliest_ms = Some(1_000_000);
        assert_eq!(add(unobserved), [9_000]);
        assert!(add(at(&[8, 12, 14, 5_000])).is_empty());
    }

    #[test]
    fn time_far_from_now_has_its_year() {
        let july_2027 = 1_815_000_000_000;
        assert!(stamp(july_2027, july_2027 / 2).contains(" 2027 "));
        assert!(stamp(july_2027, july_2027 * 2).contains(" 2027 "));
        assert!(!stamp(july_2027, july_2027 + 30 * 86_400_000).contains("2027"));
    }
}
