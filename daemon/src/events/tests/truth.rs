//! Compares the list with the true history of a simulated cluster, whose hosts flap, stop, are removed, and have wrong clocks.
//!
//! Each host has the real clock, recorder, history and file. It sees the truth some seconds late, and nothing while it is cut off.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use proptest::prelude::*;

use super::{HOUR_MS, START_MS, cluster, host, told};
use crate::api::events::{Event, EventKind as Kind, Selection};
use crate::events::clock::{Clock, Reading};
use crate::events::history::History;
use crate::events::recorder::{Now, Recorder};
use crate::events::view::{Container, Definition, End, Outage, Readiness, View};
use crate::events::{Excerpt, file, list};

const HOSTS: usize = 5;

/// Seconds by which an event may be dated after its cause.
const LATE: usize = 8;

/// Seconds after which the list must show a change. A restarted agent waits 30 s for the others.
const SETTLED: usize = 45;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Life {
    Up,
    Cut,
    /// Only the agent is down.
    Stopped,
    Dead,
    Removed,
}

/// The truth in one second.
#[derive(Clone, Copy, Debug)]
struct Truth {
    lives: [Life; HOSTS],
    /// The ready container of the service, by its host.
    ready: Option<usize>,
    check: usize,
    /// The host whose command has set the check.
    author: usize,
}

#[derive(Clone, Debug)]
enum Step {
    /// Cuts a host off several times, for some seconds, with pauses.
    Flap(usize, usize, usize, usize),
    /// Takes the one host that may be away a step further: from up to stopped, dead and removed.
    Fail(usize),
    Repair,
    /// The service has no ready container several times, and then one on a host.
    Crash(usize, usize, usize, usize),
    Change,
    /// Sets the clock of the last host to a number of hours from the true time.
    SetClock(i64),
    Wait(usize),
}

#[derive(Default)]
struct Agent {
    clock: Clock,
    recorder: Recorder,
    history: History,
    started: usize,
}

struct World {
    past: Vec<Truth>,
    now: Truth,
    agents: [Agent; HOSTS],
    wrong_ms: i64,
    /// Seconds in which each host notices that another one is away.
    lags: Vec<usize>,
}

fn steps() -> impl Strategy<Value = Step> {
    let seconds = || prop_oneof![3 => 4..20_usize, 1 => 20..200_usize];
    prop_oneof![
        3 => (0..HOSTS, 1..10_usize, seconds(), 3..60_usize).prop_map(|it| Step::Flap(it.0, it.1, it.2, it.3)),
        4 => (0..HOSTS).prop_map(Step::Fail),
        2 => Just(Step::Repair),
        2 => (0..HOSTS, 1..9_usize, seconds(), 3..60_usize).prop_map(|it| Step::Crash(it.0, it.1, it.2, it.3)),
        2 => Just(Step::Change),
        1 => (-2..3_i64).prop_map(Step::SetClock),
        3 => (1..120_usize).prop_map(Step::Wait),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    #[ignore = "takes long; a nightly step runs it"]
    fn each_line_is_true_of_the_history(
        steps in prop::collection::vec(steps(), 1..14),
        lags in prop::collection::vec(1..5_usize, HOSTS),
        hours in -2..3_i64,
    ) {
        let now = Truth { lives: [Life::Up; HOSTS], ready: Some(0), check: 0, author: 0 };
        let wrong_ms = hours * HOUR_MS.cast_signed();
        let mut world = World { past: Vec::new(), now, agents: Default::default(), wrong_ms, lags };
        world.run(70);
        for step in steps.into_iter().chain([Step::Wait(SETTLED)]) {
            world.take(&step);
            world.run(5);
            world.check();
        }
    }
}

fn name(number: usize) -> String {
    format!("host{}", number + 1)
}

impl World {
    fn take(&mut self, step: &Step) {
        let lives = self.now.lives;
        let away = lives
            .iter()
            .position(|it| matches!(it, Life::Stopped | Life::Dead));
        let up = lives.iter().filter(|it| **it == Life::Up).count();
        match *step {
            // Two hosts that lose each other cannot know which one was cut off.
            Step::Flap(at, times, seconds, pause) if lives[at] == Life::Up && up > 2 => {
                for (life, seconds) in [(Life::Cut, seconds), (Life::Up, pause)].repeat(times) {
                    self.now.lives[at] = life;
                    self.run(seconds);
                    if life == Life::Cut {
                        self.check();
                    }
                }
            }
            Step::Fail(at) => {
                let at = away.unwrap_or(at);
                self.now.lives[at] = match lives[at] {
                    Life::Up => Life::Stopped,
                    Life::Stopped => Life::Dead,
                    Life::Dead if up > 2 => Life::Removed,
                    same @ (Life::Dead | Life::Cut | Life::Removed) => same,
                };
                if lives[at] == Life::Up {
                    self.restore(at);
                }
                self.run(15);
            }
            Step::Repair => {
                if let Some(at) = away {
                    self.now.lives[at] = Life::Up;
                    self.agents[at].started = self.past.len();
                }
            }
            Step::Crash(at, times, seconds, pause) if lives[at] == Life::Up => {
                for (ready, seconds) in [(None, seconds), (Some(at), pause)].repeat(times) {
                    self.now.ready = ready;
                    self.run(seconds);
                    self.check();
                }
            }
            Step::Change => {
                // A command needs the agent of its host.
                self.now.author = lives.iter().position(|it| *it == Life::Up).unwrap();
                self.now.check += 1;
            }
            Step::SetClock(hours) if lives[HOSTS - 1] == Life::Up => {
                self.wrong_ms = hours * HOUR_MS.cast_signed();
            }
            Step::Wait(seconds) => self.run(seconds),
            Step::Flap(..) | Step::Crash(..) | Step::SetClock(_) => {}
        }
    }

    /// Replaces an agent by one that has only its file.
    fn restore(&mut self, at: usize) {
        let reading = self.reading(at);
        let agent = &mut self.agents[at];
        let time_ms = agent.clock.read(&reading);
        let (text, _) = file::whole("tag", &agent.history, &agent.recorder.known, time_ms);
        let contents = file::parse(text.as_bytes(), "tag");
        agent.recorder = Recorder::new(contents.known, contents.time_ms);
        agent.clock = Clock::new(agent.recorder.ahead_ms());
        agent.history = contents.history;
    }

    fn run(&mut self, seconds: usize) {
        for _ in 0..seconds {
            self.past.push(self.now);
            let lives = self.now.lives;
            for at in (0..HOSTS).filter(|it| matches!(lives[*it], Life::Up | Life::Cut)) {
                let (mut view, reading) = (self.view(at), self.reading(at));
                let agent = &mut self.agents[at];
                let unix_ms = agent.clock.read(&reading);
                for correction in std::mem::take(&mut agent.clock.corrections) {
                    agent.history.correct(&correction);
                    agent.recorder.correct(&correction);
                }
                view.ahead_ms = agent.clock.confirmed_ms();
                let uptime = Duration::from_secs((self.past.len() - 1 - agent.started) as u64);
                let author = |_: &str, _: &Definition| Some(name(self.now.author));
                let outcome = agent
                    .recorder
                    .observe(&view, Now { unix_ms, uptime }, &author);
                for event in outcome.events {
                    agent.history.add(event);
                }
            }
        }
    }

    fn clock_error(&self, at: usize) -> i64 {
        self.wrong_ms * i64::from(at == HOSTS - 1) + 90 * i64::try_from(at).unwrap()
    }

    fn reading(&self, at: usize) -> Reading {
        let second = self.past.len() - 1;
        let lives = self.now.lives;
        let others = (0..HOSTS).filter(|it| *it != at && lives[*it] != Life::Removed);
        let is_measured = |it: usize| {
            [lives[at], lives[it]] == [Life::Up; 2] && second > self.agents[at].started + 10
        };
        let ahead = |it| self.clock_error(it) - self.clock_error(at);
        Reading {
            local_ms: (START_MS + second as u64 * 1_000)
                .saturating_add_signed(self.clock_error(at)),
            elapsed: Duration::from_secs(second as u64),
            others: others
                .map(|it| is_measured(it).then(|| ahead(it)))
                .collect(),
        }
    }

    fn view(&self, me: usize) -> View {
        let is_cut = self.now.lives[me] == Life::Cut;
        // A host that reaches no other host doubts itself first.
        let lag = if is_cut { 5 } else { self.lags[me] };
        let recent = &self.past[self.past.len().saturating_sub(lag + 1)..];
        let mut connected = self.past.iter().filter(|it| it.lives[me] == Life::Up);
        let known = connected.next_back().expect("all hosts begin up");
        let mut view = View {
            me: name(me),
            hosts: BTreeMap::new(),
            ..cluster()
        };
        for at in 0..HOSTS {
            if known.lives[at] == Life::Removed {
                view.ended.insert(name(at), End::Gone);
                continue;
            }
            let is_away = |it: &Truth| it.lives[at] != Life::Up || it.lives[me] == Life::Cut;
            let mut seen = host(&name(at));
            seen.outage = (at != me && recent.iter().all(is_away)).then(|| Outage {
                is_forwarding: Some(!is_cut && known.lives[at] == Life::Stopped),
                ..Outage::default()
            });
            view.hosts.insert(name(at), seen);
        }
        let web = view.definitions.get_mut("web").unwrap();
        web.settings = [("check".to_owned(), known.check.to_string())].into();
        web.values.clone_from(&web.settings);
        let ready = known.ready.map(|at| Container {
            name: format!("web{}", at + 1),
            host: name(at),
        });
        let readiness = ready
            .as_ref()
            .map_or(Readiness::Unready, |_| Readiness::Ready);
        view.readiness.insert("web".to_owned(), readiness);
        view.ready.insert("web".to_owned(), Vec::from_iter(ready));
        view
    }

    /// Asks as the first host that is up, whose clock is right, and checks each line.
    fn check(&mut self) {
        let lives = self.now.lives;
        let up = Vec::from_iter((0..HOSTS).filter(|it| lives[*it] == Life::Up));
        let readings = Vec::from_iter(up.iter().map(|it| self.reading(*it)));
        let times = up.iter().zip(&readings);
        let times = Vec::from_iter(times.map(|(at, it)| self.agents[*at].clock.read(it)));
        let answers = Vec::from_iter(up.iter().zip(&times).map(|(at, time)| {
            let Agent {
                history,
                recorder,
                clock,
                ..
            } = &self.agents[*at];
            let ahead_ms = times[0].wrapping_sub(*time).cast_signed();
            (
                name(*at),
                Excerpt::new((history, recorder), 0, ahead_ms, clock.doubtful()),
            )
        }));
        let answers = Vec::from_iter(answers.iter().map(|(node, it)| (node.as_str(), it)));
        let now = (readings[0].local_ms, self.agents[up[0]].clock.ahead_ms);
        self.check_lines(&list(&answers, &Selection::default(), now).0);
    }

    fn check_lines(&self, lines: &[Event]) {
        let lives = self.now.lives;
        let story = || {
            Vec::from_iter(
                lines
                    .iter()
                    .map(|it| format!("{} {:?}", told(it), it.repeats)),
            )
            .join("\n")
        };
        for line in lines {
            assert!(self.is_true(line), "false: {}\n{}", told(line), story());
        }
        for at in (0..HOSTS).filter(|it| self.is_settled(|truth| truth.lives[*it])) {
            let own = lines.iter().filter(|it| it.node == Some(name(at)));
            let mut own = own.filter(|it| is_of_life(it.kind));
            let newest = own
                .next_back()
                .map(|it| (it.kind, it.text.as_str(), it.repeats));
            let is_told = match (lives[at], newest) {
                (Life::Up, None | Some((Kind::HostReturned, _, None))) => true,
                (Life::Removed, Some((Kind::HostRemoved, _, None))) => true,
                (life, Some((Kind::HostDown | Kind::HostContainers, text, None))) => {
                    says_forwarding(text) == (life == Life::Stopped)
                        && ![Life::Up, Life::Removed].contains(&life)
                }
                _ => false,
            };
            assert!(is_told, "{} is {:?}\n{}", name(at), lives[at], story());
            let outages = self.periods(|it| it.lives[at] != Life::Up).into_iter();
            for outage in outages.filter(|it| it.len() > 15) {
                let downs = lines
                    .iter()
                    .filter(|it| it.kind == Kind::HostDown && it.node == Some(name(at)));
                let count = downs
                    .flat_map(starts)
                    .filter(|it| (outage.start..outage.start + LATE).contains(it))
                    .count();
                assert_eq!(count, 1, "{} in {outage:?}\n{}", name(at), story());
            }
        }
        let newest = lines
            .iter()
            .rfind(|it| matches!(it.kind, Kind::ServiceReady | Kind::ServiceUnready));
        let is_ready = newest.is_none_or(|it| it.kind == Kind::ServiceReady);
        let is_told =
            is_ready == self.now.ready.is_some() && newest.is_none_or(|it| it.repeats.is_none());
        assert!(
            is_told || !self.is_settled(|it| it.ready),
            "the service\n{}",
            story()
        );
    }

    fn is_true(&self, line: &Event) -> bool {
        let at = (0..HOSTS)
            .find(|it| line.node == Some(name(*it)))
            .unwrap_or(0);
        let text = line.text.as_str();
        let is_away = |it: &Truth| it.lives[at] != Life::Up;
        #[expect(clippy::wildcard_enum_match_arm, reason = "nothing else happens")]
        match line.kind {
            Kind::HostJoined => second(line.time_ms) < LATE,
            Kind::HostDown => {
                let is_stopped = |it: &Truth| it.lives[at] == Life::Stopped;
                self.begins(line, is_away)
                    && (!says_forwarding(text) || self.begins(line, is_stopped))
            }
            Kind::HostContainers => {
                let life = if says_forwarding(text) {
                    Life::Stopped
                } else {
                    Life::Dead
                };
                self.begins(line, |it| it.lives[at] == life)
            }
            Kind::HostReturned => self.ends(line, is_away),
            Kind::HostRemoved | Kind::HostLeft => {
                self.begins(line, |it| it.lives[at] == Life::Removed)
            }
            Kind::ServiceUnready => self.begins(line, |it| it.ready.is_none()),
            Kind::ServiceReady => {
                let is_named = |it: &Truth| {
                    it.ready
                        .is_some_and(|at| text.contains(&format!(": web{}", at + 1)))
                };
                self.ends(line, |it| it.ready.is_none()) && self.begins(line, is_named)
            }
            Kind::ContainerReady => self.begins(line, |it| it.ready == Some(at)),
            Kind::ContainerUnready => self.begins(line, |it| it.ready != Some(at)),
            Kind::ServiceChanged => {
                let (old, new) = text
                    .rsplit_once("check ")
                    .unwrap()
                    .1
                    .split_once(" -> ")
                    .unwrap();
                let [old, new] = [old, new].map(|it| it.parse::<usize>().unwrap());
                self.begins(line, |it| it.check == new) && self.begins(line, |it| it.check > old)
            }
            _ => false,
        }
    }

    /// Returns true if a state has begun at each time of a line, and has lasted as long as the line says.
    fn begins(&self, line: &Event, is_in: impl Fn(&Truth) -> bool) -> bool {
        let periods = self.periods(is_in);
        let has = |from: usize, to: usize| {
            periods
                .iter()
                .any(|it| it.start <= to && from <= it.start + LATE)
        };
        let is_real = |[from, to]: &[u64; 2]| {
            let mut all = periods.iter();
            all.any(|it| is_near(second(*from), it.start) && is_near(second(*to), it.end))
        };
        match line.earliest_ms {
            Some(earliest) => has(second(earliest), second(line.time_ms)),
            None => {
                starts(line).iter().all(|it| has(*it, *it)) && line.spans_ms.iter().all(is_real)
            }
        }
    }

    /// Returns true if a state has ended at each time of a line, and if the line has the duration of each such period.
    fn ends(&self, line: &Event, is_in: impl Fn(&Truth) -> bool) -> bool {
        let words = line.text.split_once(" after ").map_or("", |it| it.1);
        let words = Vec::from_iter(words.split([' ', ':']));
        let durations = words.windows(2).filter_map(|it| {
            let unit = if it[1] == "min" { 60 } else { 1 };
            it[0]
                .parse()
                .ok()
                .map(|number: usize| number * unit..(number + 1) * unit)
        });
        let durations = Vec::from_iter(durations);
        let is_told = |it: &Range<usize>| {
            let limits = durations.first().zip(durations.last());
            limits
                .is_none_or(|(least, most)| least.start <= it.len() && it.len() <= most.end + LATE)
        };
        let periods = self.periods(&is_in);
        let is_dated = |time: &usize| {
            periods
                .iter()
                .any(|it| is_near(*time, it.end) && is_told(it))
        };
        self.begins(line, |it| !is_in(it))
            && (durations.is_empty() || starts(line).iter().all(is_dated))
    }

    /// Returns the seconds in which a state has held.
    fn periods(&self, is_in: impl Fn(&Truth) -> bool) -> Vec<Range<usize>> {
        let mut end = 0;
        let runs = self.past.chunk_by(|a, b| is_in(a) == is_in(b));
        let runs = runs.filter_map(|run| {
            end += run.len();
            is_in(&run[0]).then(|| end - run.len()..end)
        });
        runs.collect()
    }

    fn is_settled<T: PartialEq>(&self, part: impl Fn(&Truth) -> T) -> bool {
        let mut recent = self.past.iter().rev().take(SETTLED);
        recent.all(|it| part(it) == part(&self.now))
    }
}

fn is_of_life(kind: Kind) -> bool {
    [
        Kind::HostDown,
        Kind::HostContainers,
        Kind::HostReturned,
        Kind::HostRemoved,
    ]
    .contains(&kind)
}

fn says_forwarding(text: &str) -> bool {
    text.contains("but its containers")
}

fn is_near(dated: usize, truth: usize) -> bool {
    (truth..=truth + LATE).contains(&dated)
}

/// Returns the second of the simulation. A time before it becomes one long after it.
fn second(ms: u64) -> usize {
    usize::try_from(ms.wrapping_sub(START_MS) / 1_000).unwrap()
}

/// Returns the seconds of the events that a line stands for, as far as it shows them.
fn starts(line: &Event) -> Vec<usize> {
    let mut all = Vec::from_iter(line.spans_ms.iter().map(|it| it[0]));
    all.extend([line.time_ms, line.last_ms()]);
    all.sort_unstable();
    all.dedup();
    all.into_iter().map(second).collect()
}
