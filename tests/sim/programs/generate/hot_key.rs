//! Generates a crowd of calls in one process that each need one *hot* key, and another key.
//!
//! Such calls pass the hot key on within their process, while each has its own request for its other
//! key. The program has three functions:
//!
//! | Function | Keys |
//! |---|---|
//! | inner | the other key of some other call, and perhaps the hot key |
//! | middle | the hot key, and perhaps the call's own other key |
//! | outer | the hot key and the call's own other key, with `wait` |
//!
//! The crowd calls the outer function. The remaining tasks, the steps of the functions and the faults
//! are those of any other program, except that they follow each other within milliseconds.

use std::time::Duration;

use super::{FUNCTIONS, Generator, Place};
use crate::sim::programs::functions::Row;
use crate::sim::programs::program::{
    Arguments, Invocation, Level, Parameter, Step, Task, Template,
};
use crate::sim::programs::table::{ROWS, hot_key};
use crate::sim::programs::theme::Feature;

const OUTER: usize = FUNCTIONS - 1;
const MAX_CROWD: usize = 8;

const OWN_KEY: Template = Template {
    prefix: 'b',
    parameter: Some(Parameter::Id),
};
const NEIGHBOURS_KEY: Template = Template {
    prefix: 'b',
    parameter: Some(Parameter::Neighbour),
};

/// Returns a hot key that sorts either before or after the other keys.
pub(super) fn template(is_last: bool) -> Template {
    Template {
        prefix: if is_last { 'c' } else { 'a' },
        parameter: None,
    }
}

impl Generator<'_> {
    /// Chooses the row of the next function.
    pub(super) fn hot_row(&mut self) -> &'static Row {
        let named = |name| ROWS.iter().find(|row| row.name == name).unwrap();
        let (try_lock, waiter) = (named("f0"), named("f2"));

        let is_unusual = self.choices.chance(45);
        let rows: Vec<_> = match self.functions.len() {
            OUTER if is_unusual => hot_key::ROWS.iter().collect(),
            OUTER => vec![&hot_key::ROWS[0]],
            _ if is_unusual => ROWS.iter().filter(|it| it.attributes.len() == 1).collect(),
            0 => vec![try_lock, try_lock, waiter],
            _ => vec![waiter],
        };
        self.choices.one_of(&rows)
    }

    /// Gives the attributes of the next function their keys.
    pub(super) fn assign_keys(&mut self, hot: Template, levels: &mut [Level]) {
        let is_reversed = self.choices.chance(50);
        for level in levels {
            (level.key, level.other_key) = match self.functions.len() {
                0 => (NEIGHBOURS_KEY, hot),
                OUTER if !level.has("keys") => (NEIGHBOURS_KEY, hot),
                OUTER if is_reversed => (OWN_KEY, hot),
                _ => (hot, OWN_KEY),
            };
        }
    }

    pub(super) fn crowd(&mut self) -> Vec<Task> {
        let percents = [100, 100, 100, 75];
        let mut crowd = self.list(&percents, MAX_CROWD, |it| {
            (it.member(), it.choices.chance(15))
        });

        // Most calls have their own other key, and some share that of the previous call.
        for (index, (task, is_shared)) in crowd.iter_mut().enumerate() {
            task.arguments.id = index.saturating_sub(usize::from(*is_shared));
        }
        crowd.into_iter().map(|(task, _)| task).collect()
    }

    fn member(&mut self) -> Task {
        let call = Invocation {
            function: OUTER,
            ending: self.ending(),
        };
        let weights = [
            12,
            self.weight(Feature::Timeouts, 3),
            self.weight(Feature::Interruptions, 3),
            self.weight(Feature::FinishOnDrop, 1),
        ];

        let step = match self.choices.weighted(&weights) {
            0 => Step::Call(call),
            1 => Step::Timeout(self.patience(), [Step::Call(call)].into()),
            2 => Step::Interrupt(self.moment(), call),
            _ => {
                let finisher = Step::FinishOnDrop([Step::Call(call)].into());
                Step::Timeout(self.patience(), [finisher].into())
            }
        };
        let sequel = self.sequel(&step, Place::TASK);

        Task {
            process: 0,
            start: self.millis(&[0, 0, 1, 3, 6, 10, 20, 50]),
            arguments: self.hot_arguments(),
            steps: [step].into_iter().chain(sequel).collect(),
        }
    }

    pub(super) fn hot_arguments(&mut self) -> Arguments {
        let weights: [u32; MAX_CROWD] = [2, 4, 4, 3, 2, 1, 1, 1];
        Arguments {
            id: self.choices.weighted(&weights),
            amount: self.choices.weighted(&weights),
        }
    }

    pub(super) fn hot_template(&mut self, hot: Template) -> Template {
        (self.choices).one_of(&[NEIGHBOURS_KEY, NEIGHBOURS_KEY, OWN_KEY, hot])
    }

    pub(super) fn hot_start(&mut self) -> Duration {
        self.millis(&[0, 2, 5, 10, 15, 25, 40, 70, 120, 200, 300, 600, 1_500])
    }

    /// A process only keeps a lock for its own waiters for a fraction of a second.
    pub(super) fn hot_work(&mut self) -> Duration {
        let long = self.weight(Feature::LongWork, 1);
        let weights = [4, 8, 12, 10, 4, 2, 2 * long, long];
        let millis = [0, 2, 10, 30, 100, 300, 1_500, 6_000];
        Duration::from_millis(millis[self.choices.weighted(&weights)])
    }
}
