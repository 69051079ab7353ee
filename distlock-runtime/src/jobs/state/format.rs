//! The state of a job as JSON. `docs/reference/formats.md` has the members.
//!
//! Older versions of distlock write only the schedules, `reached`, `done`, `last` and `success`.
//! Every version keeps the members that it doesn't know.

use serde_json::{Value, json};

use super::{Pause, State};
use crate::clock::from_unix_millis;
use crate::jobs::record::{number, object, text};
use crate::jobs::run::Run;

impl State {
    pub(super) fn parse(saved: &Value) -> State {
        let run = |member| parse_run(saved.get(member)?);
        let time = |member| number(saved, member).unwrap_or(0);
        let schedule = text(saved, "schedule");
        let known = saved.get("schedules").and_then(Value::as_object);
        let known = known
            .into_iter()
            .flatten()
            .filter_map(|(schedule, since)| Some((schedule.clone(), since.as_u64()?)));
        // The oldest versions write only the current schedule.
        let current = schedule.clone().zip(number(saved, "since"));
        let history = saved.get("history").and_then(Value::as_array);
        let mut state = State {
            schedule: schedule.unwrap_or_default(),
            schedules: current.into_iter().chain(known).collect(),
            era: time("era"),
            reached: time("reached"),
            started: time("started"),
            done: time("done"),
            running: run("running"),
            trigger: run("trigger"),
            pause: saved
                .get("pause")
                .filter(|pause| pause.is_object())
                .map(|pause| Pause {
                    owner: text(pause, "owner").unwrap_or_default(),
                    since: number(pause, "since").unwrap_or(0),
                    until: number(pause, "until"),
                }),
            last: run("last"),
            success: run("success"),
            history: history
                .into_iter()
                .flatten()
                .filter_map(parse_run)
                .collect(),
            added: Vec::new(),
        };
        state.adopt_older_run();
        state.added.clear();
        state
    }

    /// Adds `last` to the history, if an older version has written it since the last entry.
    fn adopt_older_run(&mut self) {
        let Some(last) = self.last.clone().filter(|last| last.start.is_none()) else {
            return;
        };
        let due = last.id.seconds();
        self.started = self.started.max(due);
        let is_recorded =
            |run: &Run| run.ended > last.ended || run.id == last.id && run.has_finished();
        if self.history.iter().any(is_recorded) {
            return;
        }
        let is_overtaken = |run: &Run| !run.id.is_trigger() && run.id.seconds() <= due;
        if self.running.as_ref().is_some_and(is_overtaken) {
            self.interrupt();
        }
        self.add_to_history(last);
    }

    /// Writes the state into `saved`.
    pub(super) fn write(&self, saved: &mut Value) {
        let run = |run: &Option<Run>| run.as_ref().map(Run::to_json);
        let mut last = run(&self.last);
        // An older version skips each due time before `last.due`, and a trigger moves no due time.
        if let Some(Value::Object(last)) = &mut last
            && last.contains_key("trigger")
        {
            last.insert("due".to_owned(), self.started.into());
        }
        let pause = self.pause.as_ref().map(|pause| {
            object(json!({ "owner": pause.owner, "since": pause.since, "until": pause.until }))
        });
        let known = json!({
            "schedule": self.schedule,
            "since": self.schedules.get(&self.schedule),
            "schedules": self.schedules,
            "era": self.era,
            "reached": self.reached,
            "started": self.started,
            "done": self.done,
            "running": run(&self.running),
            "trigger": run(&self.trigger),
            "pause": pause,
            "last": last,
            "success": run(&self.success),
            "history": self.history.iter().map(Run::to_json).collect::<Value>(),
        });
        let members = [saved.take(), known]
            .into_iter()
            .filter_map(|object| match object {
                Value::Object(members) => Some(members),
                _ => None,
            });
        *saved = object(members.flatten().collect());
    }
}

/// Reads a run, unless its time can't be a date. Other programs may have written anything.
fn parse_run(saved: &Value) -> Option<Run> {
    Some(Run::parse(saved)).filter(|run| from_unix_millis(run.id.millis()).is_some())
}
