//! The JSON format of a job's state. The fields are described in `FORMATS.md`.
//!
//! The oldest versions of distlock write only the schedules, `reached`, `done`, `last` and
//! `success`. Every version preserves fields that it doesn't recognize.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::Value;

use super::{Pause, State, TRIGGER_WINDOW};
use crate::call::member;
use crate::jobs::run::Run;
use crate::jobs::time::{Millis, Seconds};
use crate::jobs::value::{Format, number, text};
use crate::types::options::{Options, TRIGGER_POLL};

/// How long the state of a removed job is retained. Replicas that are still scheduling the job can
/// then tell that it was removed, rather than lost by the store.
const REMOVED_RETENTION: Duration = Duration::from_hours(24);

impl Format for State {
    fn parse(saved: Value) -> State {
        let mut members = match saved {
            Value::Object(members) => members,
            _ => serde_json::Map::new(),
        };

        // What is left in `members` afterwards is unknown to this version.
        let mut take = |name: &str| members.remove(name).unwrap_or_default();
        let time = |saved: Value| Seconds(saved.as_u64().unwrap_or(0));

        let schedule = take("schedule").as_str().unwrap_or_default().to_owned();
        // The oldest versions write only the current schedule.
        let current = match take("since").as_u64() {
            Some(since) if !schedule.is_empty() => Some((schedule.clone(), Seconds(since))),
            _ => None,
        };

        let (known, history) = (take("schedules"), take("history"));
        let known = known.as_object().into_iter().flatten();
        let known =
            known.filter_map(|(text, since)| Some((text.clone(), Seconds(since.as_u64()?))));
        // Don't use `collect`, which would compile a sort for this map.
        let mut schedules = BTreeMap::new();
        schedules.extend(current.into_iter().chain(known));
        let history = history.as_array().into_iter().flatten();

        let trigger_poll = take("trigger_poll").as_u64().map(Duration::from_secs);
        let trigger_poll = trigger_poll.map(|time| time.min(TRIGGER_WINDOW));

        let mut state = State {
            schedules,
            deployed: take("deployed").as_str().unwrap_or_default().to_owned(),
            function: take("function").as_str().map(str::to_owned),
            schedule,
            start_within: take("start_within").as_u64().map(Duration::from_secs),
            trigger_poll: Some(trigger_poll.unwrap_or(TRIGGER_POLL)).filter(|it| !it.is_zero()),
            era: take("era").as_u64().unwrap_or(0),
            writes: take("writes").as_u64().unwrap_or(0),
            reached: time(take("reached")),
            started: time(take("started")),
            done: time(take("done")),
            running: parse_run(&take("running")),
            trigger: parse_run(&take("trigger")),
            pause: parse_pause(&take("pause")),
            last: parse_run(&take("last")),
            success: parse_run(&take("success")),
            history: history.filter_map(parse_run).collect(),
            added: Vec::new(),
            inferred: 0,
            unknown: members,
        };

        state.adopt_older_run();
        // `adopt_older_run` may have added a run to the history. Another process recorded that run,
        // so don't report it as new.
        state.added.clear();
        state
    }

    fn write(&self, json: &mut Vec<u8>) {
        // Use a separate buffer. `member` writes the opening brace only if the buffer is empty, and
        // `json` already contains the start of the record.
        let object = &mut Vec::with_capacity(json.capacity());

        let since = self.schedules.get(&self.schedule);
        member(object, "schedule", Some(&self.schedule));
        member(object, "since", since.map(|since| since.0));
        member(object, "schedules", Some(Schedules(self)));
        let deployed = Some(&self.deployed).filter(|text| !text.is_empty());
        member(object, "deployed", deployed);
        member(object, "function", self.function.as_ref());

        member(
            object,
            "start_within",
            self.start_within.map(|time| time.as_secs()),
        );
        let trigger_poll = self.trigger_poll.unwrap_or_default();
        let trigger_poll = (trigger_poll != TRIGGER_POLL).then_some(trigger_poll.as_secs());
        member(object, "trigger_poll", trigger_poll);

        member(object, "era", Some(self.era));
        member(object, "writes", Some(self.writes));
        member(object, "reached", Some(self.reached.0));
        member(object, "started", Some(self.started.0));
        member(object, "done", Some(self.done.0));

        member(object, "running", self.running.as_ref());
        member(object, "trigger", self.trigger.as_ref());
        member(object, "pause", self.pause.as_ref());

        // If `last` is a triggered run, save `started` as its due time. Older versions skip every
        // due time before `last.due`, so saving the trigger's time could make them skip a scheduled
        // run.
        let last = self.last.as_ref();
        member(
            object,
            "last",
            last.map(|run| run.with_due_if_triggered(self.started)),
        );
        member(object, "success", self.success.as_ref());
        member(object, "history", Some(&self.history));

        for (name, value) in &self.unknown {
            // Don't use `member` here, because it doesn't escape the name.
            object.push(b',');
            Value::from(name.as_str()).write(object);
            object.push(b':');
            value.write(object);
        }

        object.push(b'}');
        json.append(object);
    }

    fn count_write(&mut self) {
        self.writes = self.writes.wrapping_add(1);
    }

    fn retention(&self) -> Duration {
        // Retain a paused job's state even after its removal, so that the pause still applies if
        // the job is deployed again much later.
        if self.is_job() || self.pause_at(Millis::now()).is_some() {
            Options::MAX_KEEP
        } else {
            REMOVED_RETENTION
        }
    }
}

impl State {
    /// Adds `last` to the history if it is newer than the history's entries, and was written by an
    /// older version of distlock that doesn't maintain the history.
    fn adopt_older_run(&mut self) {
        let Some(last) = self.last.as_ref().filter(|last| last.start.is_none()) else {
            return;
        };

        let (last, due) = (last.clone(), last.id.time().seconds());
        self.started = self.started.max(due);

        let is_recorded =
            |run: &Run| run.ended > last.ended || run.id == last.id && run.has_finished();
        if self.history.iter().any(is_recorded) {
            return;
        }

        let is_overtaken = |run: &Run| run.id.due_time().is_some_and(|own| own <= due);
        if self.running.as_ref().is_some_and(is_overtaken) {
            self.interrupt();
        }
        self.add_to_history(last);
    }
}

/// The active schedules of a state, as a JSON object.
struct Schedules<'a>(&'a State);

impl Serialize for Schedules<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.schedules.iter().map(|(text, since)| (text, since.0)))
    }
}

impl Serialize for Pause {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut object = serializer.serialize_map(None)?;
        object.serialize_entry("owner", &self.owner)?;
        object.serialize_entry("since", &self.since.0)?;

        if let Some(until) = self.until {
            object.serialize_entry("until", &until.0)?;
        }
        if self.changed != self.since {
            object.serialize_entry("changed", &self.changed.0)?;
        }

        object.end()
    }
}

fn parse_pause(saved: &Value) -> Option<Pause> {
    let since = Millis(number(saved, "since").unwrap_or(0));
    saved.is_object().then(|| Pause {
        owner: text(saved, "owner").unwrap_or_default(),
        since,
        until: number(saved, "until").map(Millis),
        changed: number(saved, "changed").map_or(since, Millis),
    })
}

/// Parses a run, or returns `None` if its time isn't a valid date. The value can't be trusted,
/// because another program may have written it.
fn parse_run(saved: &Value) -> Option<Run> {
    let run = Some(saved).filter(|saved| !saved.is_null()).map(Run::parse);
    run.filter(|run| run.id.time().to_system_time().is_some())
}
