//! Generates a program from a list of choices.
//!
//! A program is tiny, and its keys often coincide. Each program uses only some of the features, so
//! that those few meet each other often.

mod hot_key;

use std::sync::Arc;
use std::time::Duration;

use super::functions::{Attribute, Row};
use super::program::{
    Arguments, Command, Ending, FOREVER, Fault, Function, Guard, GuardEnd, Invocation, Level,
    Lookup, Moment, PROCESSES, Parameter, Program, Step, Steps, TTL, Task, Template,
};
use super::table::ROWS;
use super::theme::{Feature, Theme};
use crate::Backoff;
use crate::sim::search::choices::Choices;
use crate::store::LockMode;

const FUNCTIONS: usize = 3;

/// Generates the program for `choices`.
pub(super) fn program(theme: Theme, choices: &mut Choices) -> Program {
    let has_hot_key = matches!(theme, Theme::HotKey(_));
    let mut generator = Generator {
        hot_key: has_hot_key.then(|| hot_key::template(choices.chance(40))),
        choices,
        theme,
        functions: Vec::new(),
    };
    generator.program()
}

/// Where a list of steps runs.
#[derive(Clone, Copy)]
struct Place {
    is_in_function: bool,
    is_blocking: bool,
    /// The number of enclosing steps.
    depth: u32,
}

impl Place {
    const TASK: Place = Place {
        is_in_function: false,
        is_blocking: false,
        depth: 0,
    };
}

struct Generator<'a> {
    choices: &'a mut Choices,
    theme: Theme,
    /// The key that most calls need, if that is the theme.
    hot_key: Option<Template>,
    functions: Vec<Arc<Function>>,
}

impl Generator<'_> {
    fn program(&mut self) -> Program {
        for _ in 0..FUNCTIONS {
            let function = self.function();
            self.functions.push(Arc::new(function));
        }

        let crowd = self.weight(Feature::Crowds, 25);
        let mut tasks = self.list(&[100, 95, 65 + crowd, 45 + crowd], 10, Generator::task);
        if self.hot_key.is_some() {
            tasks.extend(self.crowd());
        }
        let faults = self.weight(Feature::Faults, 1);

        // Each call of a crowd is a different request, so a round of retries takes much longer.
        let (retries, max_retries) = self.hot_key.map_or((60, 3), |_| (25, 1));

        Program {
            tasks,
            faults: self.list(&[85 * faults, 50 * faults], 4, |it| {
                (it.start(), it.fault())
            }),
            is_lossy: self.choices.chance(30 * faults),
            has_batches: self.choices.chance(30),
            has_separate_marks: self.choices.chance(30),
            retries: self.list(&[retries], max_retries, |it| it.seconds(&[0, 25, 100])),
            functions: std::mem::take(&mut self.functions),
        }
    }

    fn row(&mut self) -> &'static Row {
        if self.hot_key.is_some() {
            return self.hot_row();
        }

        let is_accepted = |row: &&Row| self.theme.accepts(self.functions.len(), row);
        let rows: Vec<_> = ROWS.iter().filter(is_accepted).collect();
        self.choices.one_of(&rows)
    }

    fn function(&mut self) -> Function {
        let row = self.row();
        let place = Place {
            is_in_function: true,
            is_blocking: row.is_blocking(),
            depth: 0,
        };

        // Always make the choices for three levels, so that shrinking the row shifts no other choice.
        let attribute = |index: usize| row.attributes.get(index).unwrap_or(&row.attributes[0]);
        let levels = (0..3).map(|at| self.level(at, attribute(at), place));
        let mut levels: Vec<_> = levels.collect();
        levels.truncate(row.attributes.len());
        if let Some(hot) = self.hot_key {
            self.assign_keys(hot, &mut levels);
        }

        let uses_builder = self.choices.chance(25) && levels.len() == 1 && !row.is_blocking();
        Function {
            row,
            levels,
            uses_builder,
            steps: self.steps(place),
        }
    }

    /// Chooses the values of the attribute at `index`. Where possible, the first alternative is the
    /// same as leaving the argument out.
    fn level(&mut self, index: usize, attribute: &'static Attribute, place: Place) -> Level {
        let ttl = self.seconds(&[TTL.as_secs(), 1, 2, 4, 60]);
        let lease = if attribute.has("ttl") { ttl } else { TTL };
        let max_hold = self.choices.one_of(&[FOREVER, lease, lease, 3 * lease]);
        let backoffs = [Backoff::default(), Backoff::from_millis(300, 2_000)];
        let hangs = self.weight(Feature::Lookups, 1);
        let lookup_time = [0, 50, 1_500, 15_000][self.choices.weighted(&[8, 4, 4, hangs])];

        let mut key = self.template(index);
        if matches!(self.theme, Theme::Limits) && attribute.has("permits") {
            key.prefix = if key.prefix == 'd' { 'q' } else { 'p' };
            key.parameter = None;
        }

        Level {
            attribute,
            key,
            other_key: self.template(index + 1),
            ttl,
            wait: self.seconds(&[20, 20, 20, 2, 0]),
            retry: self.choices.one_of(&[0, 3, 12, 12]),
            backoff: self.choices.one_of(&backoffs),
            idempotent: self.seconds(&[3_600, 90, 20, 20, 5]),
            settle: self.seconds(&[1, 3, 8]),
            keep_doubt: self.choices.one_of(&[FOREVER, FOREVER, 10 * TTL]),
            min_hold: self.choices.one_of(&[Duration::ZERO, lease / 2, lease / 2]),
            max_hold,
            watchdog: !self.choices.chance(35),
            reentrant: !self.choices.chance(20),
            permits: self.choices.one_of(&[1, 2]),
            has_fallback: self.choices.chance(70),
            lookup_time: Duration::from_millis(lookup_time),
            lookup: self.lookup(place),
            manager: (self.choices).weighted(&[1, self.weight(Feature::Managers, 1)]),
        }
    }

    fn lookup(&mut self, place: Place) -> Lookup {
        let unusual = self.weight(Feature::Lookups, 1);
        let kind = self.choices.weighted(&[19, 1, unusual, 6 * unusual]);
        let calls = self
            .invocation(place)
            .map_or(Lookup::Answers, Lookup::Calls);
        [Lookup::Answers, Lookup::Fails, Lookup::Panics, calls][kind]
    }

    /// Chooses a key. Keys with a different `index` usually differ.
    fn template(&mut self, index: usize) -> Template {
        if let Some(hot) = self.hot_key {
            return self.hot_template(hot);
        }

        let shift = self.choices.weighted(&[7, 2, 1]);
        let parameters = self.weight(Feature::Parameters, 1);
        let parameter = self.choices.weighted(&[2, parameters, parameters]);

        Template {
            prefix: ['a', 'b', 'c', 'd'][(index + shift) % 4],
            parameter: [None, Some(Parameter::Id), Some(Parameter::Amount)][parameter],
        }
    }

    fn task(&mut self) -> Task {
        Task {
            process: self.choices.weighted(&[3, 2, 1]),
            start: self.start(),
            arguments: self.arguments(),
            steps: self.steps(Place::TASK),
        }
    }

    fn arguments(&mut self) -> Arguments {
        if self.hot_key.is_some() {
            return self.hot_arguments();
        }

        Arguments {
            id: self.choices.weighted(&[3, 1]),
            amount: self.choices.weighted(&[3, 1]),
        }
    }

    fn steps(&mut self, place: Place) -> Steps {
        let more = if place.depth == 0 { 55 } else { 25 };
        let steps = self.list(&[100, more], 4, |it| {
            let step = it.step(place);
            let sequel = it.sequel(&step, place);
            [Some(step), sequel]
        });
        steps.into_iter().flatten().flatten().collect()
    }

    /// Chooses a step that needs the same lock as `step`, and follows it immediately.
    fn sequel(&mut self, step: &Step, place: Place) -> Option<Step> {
        let sequels = self.weight(Feature::Sequels, u32::from(!place.is_blocking));
        let kind = self.choices.weighted(&[5, 4 * sequels, sequels]);
        let level = self.choices.below(3);

        let key = match last_request(step).filter(|_| kind > 0 && !place.is_blocking)? {
            Step::Guard(guard) => guard.key,
            Step::Call(call) | Step::Interrupt(_, call) if kind == 1 => {
                let levels = &self.functions[call.function].levels;
                levels[level % levels.len()].key
            }
            Step::Call(call) | Step::Interrupt(_, call) => {
                let ending = Ending::Succeeds;
                return Some(Step::Call(Invocation { ending, ..*call }));
            }
            _ => return None,
        };

        Some(Step::Guard(Guard {
            key,
            mode: LockMode::Exclusive,
            wait: Duration::ZERO,
            work: Duration::ZERO,
            end: GuardEnd::Release,
            is_interrupted: false,
        }))
    }

    fn step(&mut self, place: Place) -> Step {
        let inner = Place {
            depth: place.depth + 1,
            ..place
        };
        let blocking = Place {
            is_blocking: true,
            ..inner
        };

        let weights = self.step_weights(place);
        let step = match self.choices.weighted(&weights) {
            // A replay can select a step that is impossible here.
            kind if kind > 2 && place.is_blocking => None,
            1 => Some(Step::Effect),
            2 => self.invocation(place).map(Step::Call),
            3 if matches!(self.theme, Theme::HangUps(_)) => {
                let handler = Step::FinishOnDrop(self.steps(inner));
                Some(Step::Timeout(self.patience(), [handler].into()))
            }
            3 => Some(Step::Timeout(self.patience(), self.steps(inner))),
            4 => Some(Step::Join(self.steps(inner), self.steps(inner))),
            5 => Some(Step::FinishOnDrop(self.steps(inner))),
            6 => Some(Step::Spawn(self.steps(inner))),
            7 => (self.invocation(place)).map(|call| Step::Move(self.patience(), call)),
            8 if place.is_in_function => Some(Step::Blocking(self.steps(blocking))),
            9 => Some(Step::Guard(self.guard())),
            10 => Some(Step::Resume(self.work())),
            11 => Some(Step::Extend(self.seconds(&[1, 4]))),
            12 => Some(self.command()),
            13 if !place.is_in_function => {
                Some(Step::Shutdown(self.patience(), self.choices.chance(50)))
            }
            14 => (self.invocation(place)).map(|call| Step::Interrupt(self.moment(), call)),
            _ => None,
        };
        step.unwrap_or_else(|| Step::Sleep(self.work()))
    }

    /// Returns the weight of each kind of step, in the order of [`step`](Self::step).
    fn step_weights(&self, place: Place) -> [u32; 15] {
        let inside = u32::from(place.is_in_function);
        let outside = 1 - inside;
        let can_wrap = u32::from(place.depth < 2 && !place.is_blocking);
        let is_async = u32::from(!place.is_blocking);

        [
            2 + 18 * inside,
            8 * inside,
            40 * outside + self.weight(Feature::Nesting, 30 * inside),
            self.weight(Feature::Timeouts, 10 * can_wrap),
            self.weight(Feature::Joins, 8 * can_wrap),
            self.weight(Feature::FinishOnDrop, 5 * can_wrap),
            self.weight(Feature::Spawns, 2 * can_wrap),
            self.weight(Feature::Moves, 5 * is_async * inside),
            self.weight(Feature::Closures, 3 * can_wrap * inside),
            self.weight(Feature::Guards, is_async + 8 * outside),
            self.weight(Feature::Tickets, 6 * outside),
            self.weight(Feature::Tickets, outside),
            self.weight(Feature::Operator, 2 * is_async + 18 * outside),
            self.weight(Feature::Shutdowns, 2 * outside),
            self.weight(Feature::Interruptions, 2 * is_async + 10 * outside),
        ]
    }

    /// Chooses a call to one of the functions generated so far. Blocking code can't call an async
    /// function.
    fn invocation(&mut self, place: Place) -> Option<Invocation> {
        // The crowd already calls the last function.
        let distances = self.hot_key.map_or([6, 2, 1], |_| [1, 2, 3]);
        let distance = self.choices.weighted(&distances);
        let ending = self.ending();

        let function = self
            .functions
            .len()
            .checked_sub(1)?
            .saturating_sub(distance);
        let is_callable = !place.is_blocking || self.functions[function].row.is_blocking();
        is_callable.then_some(Invocation { function, ending })
    }

    fn ending(&mut self) -> Ending {
        let failures = self.weight(Feature::Failures, 1);
        let endings = [
            Ending::Succeeds,
            Ending::Fails,
            Ending::Declines,
            Ending::Panics,
        ];
        endings[(self.choices).weighted(&[8, 4 * failures, failures, failures])]
    }

    fn guard(&mut self) -> Guard {
        let tickets = self.weight(Feature::Tickets, 6);
        let suspend = GuardEnd::Suspend(self.seconds(&[1, 4, 20]));
        let end = self.choices.weighted(&[1, 1, tickets]);
        let mode = self.choices.weighted(&[4, 1, 1]);

        Guard {
            key: self.template(0),
            mode: [LockMode::Exclusive, LockMode::Read, LockMode::Permits(2)][mode],
            wait: self.seconds(&[0, 20]),
            work: self.work(),
            end: [GuardEnd::Drop, GuardEnd::Release, suspend][end],
            is_interrupted: (self.choices).chance(self.weight(Feature::Interruptions, 30)),
        }
    }

    fn command(&mut self) -> Step {
        let command = self.choices.one_of(&[
            Command::Revoke,
            Command::Forget,
            Command::ForgetDoubt,
            Command::Resolve,
            Command::Recover,
            Command::RecoverBlindly,
        ]);
        Step::Operator(command, self.template(0))
    }

    fn fault(&mut self) -> Fault {
        let process = self.choices.below(PROCESSES);
        let time = self.millis(&[500, 2_000, 5_000, 30_000]);
        let count = self.choices.below(40);

        match self.choices.below(7) {
            0 => Fault::Crash { process },
            1 => Fault::CrashSoon {
                process,
                polls: count as u64 + 1,
            },
            2 => Fault::Freeze { process, time },
            3 => Fault::BlockRuntime { process, time },
            4 => Fault::Outage { time },
            5 => Fault::LateRequest {
                skip: count / 3,
                time,
            },
            _ => Fault::RejectResults {
                time,
                is_permanent: count % 2 == 1,
            },
        }
    }

    fn moment(&mut self) -> Moment {
        match self.choices.weighted(&[4, 3, 1, 1, 1, 1]) {
            0 => Moment::Releasing,
            polls => Moment::AfterPolls(polls),
        }
    }

    fn start(&mut self) -> Duration {
        if self.hot_key.is_some() {
            return self.hot_start();
        }
        self.millis(&[0, 0, 0, 5, 100, 700, 1_500, 3_200, 6_000, 12_000, 30_000])
    }

    fn work(&mut self) -> Duration {
        if self.hot_key.is_some() {
            return self.hot_work();
        }

        let long = self.weight(Feature::LongWork, 1);
        let weights = [8, 16, 16, 10, 12 * long, 8 * long, long];
        let millis = [0, 100, 700, 2_500, 6_000, 12_000, 70_000];
        Duration::from_millis(millis[self.choices.weighted(&weights)])
    }

    fn patience(&mut self) -> Duration {
        self.millis(&[1, 4, 50, 102, 400, 1_000, 4_000])
    }

    fn seconds(&mut self, values: &[u64]) -> Duration {
        Duration::from_secs(self.choices.one_of(values))
    }

    fn millis(&mut self, values: &[u64]) -> Duration {
        Duration::from_millis(self.choices.one_of(values))
    }

    /// Scales `weight` by how much this program uses `feature`.
    fn weight(&self, feature: Feature, weight: u32) -> u32 {
        weight * self.theme.factor(feature)
    }

    /// Generates at most `max` elements. `percents` has the probability of each next element, and
    /// its last value repeats.
    fn list<T>(
        &mut self,
        percents: &[u32],
        max: usize,
        element: impl Fn(&mut Self) -> T,
    ) -> Vec<T> {
        let mut list = Vec::new();
        loop {
            let percent = percents[list.len().min(percents.len() - 1)];
            let start = self.choices.position();
            if !self.choices.chance(percent * u32::from(list.len() < max)) {
                return list;
            }

            list.push(element(self));
            self.choices.end_element(start);
        }
    }
}

/// Returns the last call or guard in `step` that its task waits for.
fn last_request(step: &Step) -> Option<&Step> {
    match step {
        Step::Call(_) | Step::Interrupt(..) | Step::Guard(_) => Some(step),
        Step::Timeout(_, steps) | Step::Join(_, steps) | Step::FinishOnDrop(steps) => {
            steps.iter().rev().find_map(last_request)
        }
        _ => None,
    }
}
