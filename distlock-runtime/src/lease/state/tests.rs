//! Explores every state that any sequence of events can reach, including orders that no call produces.
//!
//! Along with each state, the tests track facts about what has happened. The rules are stated in terms
//! of those facts.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use super::*;

/// This allows four retries in each round, which keeps the search small.
const TTL: Duration = Duration::from_millis(200);
const START: Time = Time::from_nanos(1_000_000_000);
const ANSWERS: [Answer; 3] = [Answer::Settled, Answer::Unsettled, Answer::Failed];

/// About twice the number of steps that exist. A token whose life has no end would exceed any limit.
const MAX_STEPS: usize = 2_000_000;

/// A token's state, and what has happened to it so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(clippy::struct_excessive_bools, reason = "the facts are independent")]
struct World {
    state: State,
    now: Time,
    has_owner: bool,
    /// The deadline that the owner has accepted.
    deadline: Time,
    /// Whether the owner has missed that deadline, or its offer or release has been called off.
    has_forfeited: bool,
    is_seized: bool,
    /// Whether the owner's release carries a result that nobody else is saving yet.
    is_carrying: bool,
    /// The running saves that began before the owner gave up the token, and those that began later.
    early_saves: u32,
    late_saves: u32,
    is_superseded: bool,
    is_closing: bool,
    has_sent_release: bool,
    /// Whether the watchdog is waiting for the outcome of a release.
    is_in_flight: bool,
    may_be_locked: bool,
}

/// One event, with the worlds before and after it.
struct Step {
    before: World,
    event: Event,
    action: Action,
    after: World,
}

static STEPS: LazyLock<Vec<Step>> = LazyLock::new(|| {
    let mut open = Vec::from([Purpose::Call, Purpose::Prefetch].map(World::new));
    let mut seen = BTreeSet::from_iter(open.clone());
    let mut steps = Vec::new();

    while let Some(before) = open.pop()
        && steps.len() < MAX_STEPS
    {
        for event in before.possible_events() {
            let mut after = before;
            let action = after.apply(event);
            if seen.insert(after) {
                open.push(after);
            }
            steps.push(Step {
                before,
                event,
                action,
                after,
            });
        }
    }
    steps
});

impl World {
    fn new(purpose: Purpose) -> World {
        World {
            state: State {
                purpose,
                ..State::new(Stage::Asking, TTL)
            },
            now: START,
            has_owner: true,
            deadline: NEVER,
            has_forfeited: false,
            is_seized: false,
            is_carrying: false,
            early_saves: 0,
            late_saves: 0,
            is_superseded: false,
            is_closing: false,
            has_sent_release: false,
            is_in_flight: false,
            may_be_locked: true,
        }
    }

    /// Returns every event whose sender exists.
    fn possible_events(&self) -> Vec<Event> {
        let mut events = vec![
            Event::Withdraw,
            Event::GiveWay,
            Event::Shutdown,
            Event::Seize,
            Event::Recovered,
        ];
        let mut allow = |is_possible: bool, more: &[Event]| {
            events.extend(more.iter().filter(|_| is_possible));
        };

        let soon = START.saturating_add(TTL);
        let send = |until, has_result| Event::Send { until, has_result };
        let is_sending = self.has_owner && self.has_sent_release;
        allow(
            self.has_owner,
            &[Event::Granted, Event::Take, Event::Offer(soon)],
        );
        allow(self.has_owner, &[Event::MinHold(soon), Event::Leave]);
        allow(self.has_owner && !self.is_carrying, &[Event::Forget]);
        allow(
            self.has_owner,
            &[send(NEVER, false), send(soon, false), send(soon, true)],
        );
        allow(is_sending, &ANSWERS.map(Event::Sent));

        allow(
            self.saves() < 2 && self.late_saves == 0,
            &[Event::SaveBegan],
        );
        allow(self.saves() > 0, &[Event::Superseded, Event::SaveEnded]);
        allow(!self.is_closing, &[Event::ClosingBegan]);
        allow(self.is_closing, &[Event::ClosingEnded]);

        allow(self.state.due != NEVER, &[Event::Due]);
        allow(self.state.is_queued(), &[Event::Overflow]);
        allow(self.is_in_flight, &ANSWERS.map(|it| Event::Answered(it, 1)));
        events
    }

    fn saves(&self) -> u32 {
        self.early_saves + self.late_saves
    }

    fn is_left_to_watchdog(&self) -> bool {
        !self.has_owner || self.has_forfeited || self.is_seized
    }

    fn apply(&mut self, event: Event) -> Action {
        if event == Event::Due {
            self.now = self.now.max(self.state.due);
            self.has_forfeited |= self.deadline <= self.now;
        }

        let was_held = self.state.stage == Stage::Held;
        let action = self.state.step(event, self.now);
        let is_accepted = action == Action::Continue;
        match event {
            Event::Offer(until) if is_accepted => self.deadline = until,
            Event::Take | Event::Granted if is_accepted => self.deadline = NEVER,
            Event::Send { until, has_result } if is_accepted || was_held => {
                self.deadline = self.deadline.min(until);
                self.is_carrying = has_result;
                self.has_sent_release |= is_accepted;
                self.has_forfeited |= !is_accepted;
            }
            Event::Sent(Answer::Failed) | Event::Leave => self.has_owner = false,
            Event::Sent(_) | Event::Forget => {
                self.has_owner = false;
                self.may_be_locked &= !is_accepted;
                self.is_carrying &= !is_accepted;
            }
            Event::Withdraw | Event::GiveWay => {
                self.has_forfeited |= is_accepted && self.deadline != NEVER;
            }
            Event::Seize => self.is_seized |= was_held,
            Event::Overflow => self.may_be_locked = false,
            Event::Answered(answer, _) => {
                self.is_in_flight = false;
                self.may_be_locked &= answer == Answer::Failed && action != Action::AwaitRecovery;
            }
            _ => self.apply_to_side_work(event),
        }

        if action == Action::Save {
            self.is_carrying = false;
            self.early_saves += 1;
        }
        self.has_sent_release |= action == Action::Release;
        self.is_in_flight |= action == Action::Release;
        action
    }

    fn apply_to_side_work(&mut self, event: Event) {
        let is_late = self.is_left_to_watchdog() || self.has_sent_release;
        match event {
            Event::SaveBegan if is_late => self.late_saves += 1,
            Event::SaveBegan => self.early_saves += 1,
            Event::SaveEnded if self.late_saves > 0 => self.late_saves -= 1,
            Event::SaveEnded => self.early_saves -= 1,
            Event::Superseded => self.is_superseded = true,
            Event::ClosingBegan | Event::ClosingEnded => self.is_closing = !self.is_closing,
            _ => {}
        }
        self.is_superseded &= self.saves() > 0;
    }
}

/// Checks `rule` for each step that it `applies` to, and that there is such a step.
fn check(applies: impl Fn(&Step) -> bool, rule: impl Fn(&Step) -> bool) {
    let mut steps = STEPS.iter().filter(|step| applies(step)).peekable();
    assert!(steps.peek().is_some(), "the rule applies to no step");

    for step in steps {
        let Step {
            before,
            event,
            action,
            after,
        } = step;
        assert!(
            rule(step),
            "{before:#?}\n{event:?} -> {action:?}\n{after:#?}"
        );
    }
}

/// Returns whether the token has no owner any more, and its lock may be blocking other callers.
fn is_orphan(step: &Step) -> bool {
    step.after.is_left_to_watchdog() && step.after.may_be_locked
}

#[test]
fn the_search_reaches_the_end_of_every_sequence() {
    assert!(STEPS.len() < MAX_STEPS);
}

#[test]
fn the_watchdog_releases_only_a_token_that_its_owner_has_given_up() {
    check(
        |step| step.action == Action::Release,
        |step| step.after.is_left_to_watchdog() && !step.before.is_in_flight,
    );
}

#[test]
fn a_lock_is_not_released_or_handed_over_before_its_results_are_saved() {
    let gives_up_lock = |step: &Step| match step.event {
        Event::Send { .. } => step.action == Action::Continue,
        Event::Offer(_) => {
            step.action == Action::Continue && step.before.state.stage == Stage::Held
        }
        _ => step.action == Action::Release && !step.after.is_seized && step.after.may_be_locked,
    };
    check(gives_up_lock, |step| {
        step.before.early_saves == 0 && !step.before.is_carrying
    });
}

#[test]
fn a_lock_is_renewed_while_its_owners_result_is_unsaved() {
    check(
        |step| step.after.is_carrying,
        |step| step.after.state.is_renewed(),
    );
}

#[test]
fn a_lock_is_not_handed_over_during_min_hold() {
    check(
        |step| step.after.state.stage == Stage::Offered,
        |step| step.after.state.not_before <= step.after.now,
    );
}

#[test]
fn a_token_that_was_sent_in_a_release_is_never_used_again() {
    let asks_to_use = |event| matches!(event, Event::Granted | Event::Take | Event::Offer(_));
    check(
        |step| step.before.has_sent_release && asks_to_use(step.event),
        |step| step.action == Action::Stop,
    );
}

#[test]
fn a_token_without_an_owner_always_has_a_next_step() {
    check(is_orphan, |Step { after, .. }| {
        let awaits_save = after.state.stage == Stage::Saving && after.saves() > 0;
        after.state.due != NEVER || after.is_in_flight || awaits_save
    });
}

#[test]
fn the_watchdog_never_finds_the_same_step_due_twice() {
    check(
        |step| step.event == Event::Due,
        |step| step.after.state != step.before.state && step.action != Action::Stop,
    );
}

#[test]
fn a_shutdown_and_the_next_call_wait_for_a_token_without_an_owner() {
    check(is_orphan, |Step { after, .. }| {
        let is_awaited = after.state.delays_next_call(Tick::MAX);
        after.state.delays_shutdown() && (is_awaited || after.is_superseded)
    });
}

#[test]
fn nobody_waits_for_a_lock_that_a_function_is_using() {
    let is_in_use = |Step { after, .. }: &Step| {
        let state = after.state;
        state.stage == Stage::Held && state.purpose == Purpose::Call && !after.is_closing
    };
    check(is_in_use, |step| {
        !step.after.state.delays_next_call(Tick::MAX)
    });
}

#[test]
fn a_prefetch_that_has_given_way_is_never_offered_or_taken() {
    check(
        |step| step.after.state.purpose == Purpose::Cancelled,
        |step| step.after.state.stage != Stage::Offered,
    );
}
